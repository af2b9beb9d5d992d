# The checks that need no root. `.ci/run` adds emulated nodes, Slurm, RDMA and NFS.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: make check docs

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        mpi: [mpich, openmpi]
        python: ["3.10", "3.13"]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      # With CI set, a test that lacks its tool fails instead of being skipped.
      - run: sudo tests/install.sh gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user-static hdf5-tools
      - run: make test MPI=${{ matrix.mpi }}
