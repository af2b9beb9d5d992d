#!/bin/bash
# Smoke test with Intel MPI from its wheel, on one x86-64 node: tagged output, failures, deadlines,
# the doctor, collectives and training. Every other package comes from make's environment.
set -euo pipefail
cd "$(dirname "$0")/.."

base=${PYTHON:-.venv/bin/python}
venv=$(mktemp -d "${TMPDIR:-/tmp}/mpitrain-intel-XXXXXX")
trap 'rm -rf "$venv"' EXIT
"$base" -m venv "$venv"
python=$venv/bin/python
"$python" -m pip --disable-pip-version-check --quiet install -c constraints.txt impi_rt mpi4py
packages='import site; print(site.getsitepackages()[0])'
{ pwd; "$base" -c "$packages"; } > "$("$python" -c "$packages")/borrowed.pth"

"$python" -c 'from mpi4py import MPI; assert MPI.get_vendor()[0] == "Intel MPI", MPI.get_vendor()'
"$python" -m pytest -q tests/system -m smoke
"$python" -m mpitrain launch -n 3 --timeout 600 --no-tag-output -m pytest -q --with-mpi \
    tests/mpi/test_{verbs,optimizer,checkpoint}.py -m "not long"
