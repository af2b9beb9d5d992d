#!/bin/bash
# Tests training, checkpoints and both Trainers with the lowest versions that setup.cfg admits.
# They need Python 3.10 or 3.11. Their environment, with torch for CUDA, takes 7 GB and is kept.
set -euo pipefail
cd "$(dirname "$0")/.."

venv=${LOWEST_VENV:-.venv-lowest}
python=$venv/bin/python
test -e "$python" || "${PYTHON:-.venv/bin/python}" -m venv "$venv"
sed -nE 's/^ +([a-z0-9-]+)>=([0-9.]+)$/\1==\2/p' setup.cfg |
    grep -E '^(numpy|mpi4py|torch|h5py|transformers|accelerate|lightning)=' > "$venv/lowest.txt"
"$python" -m pip --disable-pip-version-check --quiet install --no-compile -c "$venv/lowest.txt" \
    -e '.[mpich,train,cli,transformers,lightning]' pytest pytest-mpi rich torchdata

"$python" -m mpitrain launch -n 2 --timeout 600 --no-tag-output -m pytest -q --with-mpi \
    tests/mpi/test_{verbs,optimizer,checkpoint}.py -m "not long"
"$python" -m mpitrain launch -n 4 --timeout 600 --no-tag-output -m pytest -q --with-mpi \
    tests/mpi/test_{fsdp,ddp_nodes}.py -m "not gloo_mesh"
"$python" -m pytest -q -o faulthandler_timeout=600 -m "not rare" \
    tests/system/test_{transformers,lightning_strategy,stalls}.py
