# All of `.ci/run` that needs no root: tests/plans.py derives the plans "hosted-*" from its plan.
# Left out are the emulated nodes and Slurm, which need root on Debian 12, and the virtual machines
# with RDMA: they boot Debian 12's kernel package on the host's /usr, and the runners have Ubuntu.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make --jobs=2 check

  quick:
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        mpi: [mpich, openmpi]
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/prepare
      - run: make test MPI=${{ matrix.mpi }}

  long:
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        plan: [hosted-commands, hosted-gpus, hosted-library]
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/prepare
        with:
          cuda: ${{ matrix.plan == 'hosted-gpus' }}
      - run: make install recipes
      - run: make install MPI=openmpi
        if: matrix.plan != 'hosted-gpus'
      - run: make test SUITES=${{ matrix.plan }}
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: ${{ matrix.plan }}
          path: build/tests

  newest:  # a release of torch or a framework can break what no commit has touched
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      PIP_NO_CACHE_DIR: "1"  # next week's versions differ
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/prepare
        with:
          cuda: true
          cache: ""
      - run: make test-newest
