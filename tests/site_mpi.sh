#!/bin/bash
# The multi-rank tests as on a cluster: the distribution's own MPI, mpi4py compiled for it, and
# `pip install .` in a new environment. Debian, root for its packages; needs the package index.
#
#   tests/site_mpi.sh openmpi|mpich [RANKS...] [-- PYTEST OPTIONS]     RANKS: 2 3
#
# torch, numpy, h5py and pytest are those of $PYTHON (default: make's environment), by a .pth file.
# What is tested is what was installed: the tests run in a copy, without the sources beside them.
set -euo pipefail
cd "$(dirname "$0")/.."

case ${1:-} in
    openmpi) packages=(openmpi-bin libopenmpi-dev) says="Open MPI" ;;
    mpich) packages=(mpich libmpich-dev) says=MPICH ;;
    *) sed -n '5p' "$0"; exit 2 ;;
esac
mpi=$1
shift
ranks=()
while [[ ${1:-} == [0-9]* ]]; do ranks+=("$1"); shift; done
[[ ${1:-} != -- ]] || shift
base=${PYTHON:-.venv/bin/python}

tests/install.sh "${packages[@]}" gcc libc6-dev
home=$(mktemp -d "${TMPDIR:-/tmp}/mpitrain-site-XXXXXX")
trap 'rm -rf "$home"' EXIT
"$base" -m venv "$home/venv"
python=$home/venv/bin/python
pip=("$python" -m pip --disable-pip-version-check --quiet install)
# before the .pth file, or pip would find the other environment's mpi4py and be content; not from its
# cache, which may hold one that was compiled for another MPI; -O0: soon
MPICC=$(command -v "mpicc.$mpi") CFLAGS=-O0 "${pip[@]}" -c constraints.txt --no-cache-dir \
    --no-binary mpi4py mpi4py
"$base" -c 'import site; print("\n".join(site.getsitepackages()))' \
    > "$("$python" -c 'import site; print(site.getsitepackages()[0])')/borrowed.pth"
"${pip[@]}" .

mkdir "$home/copy"
cp -r docs tests jobs README.md setup.cfg "$home/copy"
cd "$home/copy"
"$python" - "$says" "$home" << 'END'
import sys

import mpitrain
from mpi4py import MPI

print(MPI.Get_library_version().partition("\n")[0], "for", mpitrain.__file__)
assert MPI.get_vendor()[0] == sys.argv[1] and mpitrain.__file__.startswith(sys.argv[2])
END
failed=0
[[ ${ranks[*]} ]] || ranks=(2 3)
for size in "${ranks[@]}"; do
    OMP_NUM_THREADS=1 "$python" -m mpitrain launch -n "$size" --no-tag-output -m pytest -q \
        --color=no --with-mpi tests/mpi tests/gpu/mpi "$@" || failed=1
done
exit "$failed"
