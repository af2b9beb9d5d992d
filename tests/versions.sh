#!/bin/bash
# versions.sh lowest|newest: tests training, checkpoints, the backend, FSDP2 and both Trainers with
# the lowest versions that setup.cfg admits, or the newest that pip finds.
# Each environment, with torch for CUDA, takes 7 GB and is kept.
set -euo pipefail
cd "$(dirname "$0")/.."

libraries='numpy|mpi4py|torch|h5py|transformers|accelerate|lightning'
case ${1:-} in
lowest)
    venv=${LOWEST_VENV:-.venv-lowest}
    wanted=$(sed -nE "s/^ +($libraries)>=([0-9.]+)$/\1==\2/p" setup.cfg) ;;
newest)
    venv=${NEWEST_VENV:-.venv-newest}
    wanted="--upgrade ${libraries//|/ }" ;;
*)
    echo "usage: $0 lowest|newest" >&2
    exit 2 ;;
esac
python=$venv/bin/python
test -e "$python" || "${PYTHON:-.venv/bin/python}" -m venv "$venv"
"$python" -m pip --disable-pip-version-check --quiet install --no-compile $wanted \
    -e '.[mpich,train,cli,transformers,lightning]' pytest pytest-mpi rich torchdata
"$python" -m pip --disable-pip-version-check list | grep -E "^($libraries) "

on_ranks() {
    "$python" -m mpitrain launch -n "$1" --timeout 600 --no-tag-output \
        -m pytest -q --with-mpi "${@:2}"
}
on_ranks 2 tests/mpi/test_{verbs,optimizer,checkpoint,backend}.py -m "not long"
on_ranks 8 tests/mpi/test_fsdp_meshes.py
"$python" -m pytest -q -m "not rare" tests/pure/utils/test_private_names.py \
    tests/pure/optim/test_users_models.py tests/pure/gradients/test_left_behind.py
on_ranks 4 tests/mpi/test_{fsdp,ddp_nodes,dcp,several_optimizers}.py
if [ "$1" = newest ]; then
    on_ranks 3 tests/mpi/test_backend*.py tests/torch
    "$python" -m pytest -q -o faulthandler_timeout=600 -m "not rare" \
        tests/system/test_{backend_choice,torch_distributed,hsdp,transformers_hsdp}.py
fi
"$python" -m pytest -q -o faulthandler_timeout=600 -m "not rare" \
    tests/system/test_{transformers,lightning_strategy,stalls}.py
