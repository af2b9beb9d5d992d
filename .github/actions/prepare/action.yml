name: Prepare the runner
description: Python, pip's cache, and what the tests need of the system

inputs:
  cuda:
    description: Whether the job installs torch for CUDA
    default: "false"
  cache:
    description: '"pip", or "" to keep no downloads'
    default: pip

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
        cache: ${{ inputs.cache }}
        # Only the first job with a key saves it, so the wheels for CUDA need a key of their own.
        cache-dependency-path: |
          constraints.txt
          ${{ inputs.cuda == 'true' && 'tests/gpu/cuda/stand_in/run.sh' || '' }}
    # torch for CUDA takes 6 GB and its wheels 3 more, of the 14 GB that a runner promises.
    - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      if: inputs.cuda == 'true'
      shell: bash
    # With CI set, a test that lacks its tool fails instead of being skipped.
    - run: sudo make test-tools
      shell: bash
    # Ubuntu forbids `unshare -r`, with which tests mount small disks, and reading a peer's memory.
    - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0 kernel.yama.ptrace_scope=0
      shell: bash
