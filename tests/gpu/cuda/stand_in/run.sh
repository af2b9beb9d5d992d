#!/usr/bin/env bash
# Run programs as on a GPU where there is none: torch for CUDA, on the stand-in of runtime.cpp.
# NCCL is simulated too, by nccl.cpp. STAND_IN_DEVICES sets the number of GPUs; the default is 4.
#
#   tests/gpu/cuda/stand_in/run.sh                      tests/gpu/cuda and tests/gpu/simulated
#   tests/gpu/cuda/stand_in/run.sh --packages           only install them; mpitrain is left alone
#   tests/gpu/cuda/stand_in/run.sh COMMAND ...          python's own arguments; for example
#   tests/gpu/cuda/stand_in/run.sh -m mpitrain launch -n 2 -m stand_in.kernels jobs/train_text.py
#
# The simulated NCCL has no network and no asynchronous errors. The host runs ahead of all kernels
# but random and sparse ones, and streams stall for up to 100 ms; `STAND_IN_SEED` selects the
# stalls. Triton does not run there.
#
# The first use makes .venv-cuda, some 6 GB, and the stand-in itself, which takes a C++ compiler.
set -euo pipefail
cd "$(dirname "$0")/../../../.."
environment=$PWD/.venv-cuda
python=$environment/bin/python
built=$environment/stand-in
torch=$(sed -n 's/^torch==//p' constraints.txt)
packages=("torch==$torch" setuptools numpy mpi4py mpich h5py pytest pytest-mpi
    lightning transformers accelerate)
pip=("$python" -m pip --disable-pip-version-check --quiet)
sources=tests/gpu/cuda/stand_in

# build LIBRARY ARGUMENT ...: the rename keeps the old file intact for running processes.
build() {
    "${CXX:-c++}" -std=c++17 -O1 -fwrapv -fPIC -shared -Wall -Wno-attributes -o "$built/new.so" \
        -Wl,-soname,"$1" -Wl,-rpath,"$built" "${@:2}"
    mv "$built/new.so" "$built/$1"
}

mkdir -p "$built"
exec 9>"$built/lock"
flock 9
if ! grep -qsxF "${packages[*]}" "$environment/.installed"; then
    echo "installing torch for CUDA and other packages into $environment: minutes" >&2
    test -e "$python" || "${PYTHON:-python$(<.python-version)}" -m venv "$environment"
    "${pip[@]}" install --no-compile -c constraints.txt "${packages[@]}"
    env -u PYTHONDONTWRITEBYTECODE "$python" -c 'import lightning, transformers.trainer'  # compiles
    echo "${packages[*]}" >"$environment/.installed"
fi

checksum="$torch $(cat $sources/*.h $sources/*.cpp | cksum)"
if ! grep -qsxF "$checksum" "$built/checksum"; then
    site=$("$python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))')
    headers=(-isystem "$site/triton/backends/nvidia/include" -isystem "$site/nvidia/nccl/include"
        -isystem "$site/torch/include")
    runtime=$(basename "$site"/nvidia/*/lib/libcudart.so.*)
    echo "$runtime { global: *; };" >"$built/versions"
    build "$runtime" "${headers[@]}" $sources/runtime.cpp -Wl,--version-script="$built/versions" \
        -ldl -lpthread
    build libcuda.so.1 -Wl,--no-as-needed "$built/$runtime"  # the same library by another name
    build libnccl.so.2 "${headers[@]}" $sources/nccl.cpp "$built/$runtime" -lpthread
    ln -sf "$runtime" "$built/libcudart.so"
    echo "$checksum" >"$built/checksum"
fi
[[ ${1:-} != --packages ]] || exit 0
# Without a compiler, because all environments share the native library.
test -e "$environment/bin/mpitrain" || CC=false "${pip[@]}" install --no-deps --no-build-isolation -e .
test -e mpitrain/_native/libmpitrain.so || "$python" native/build.py
exec 9>&-
(($#)) || exec "$python" tests/run.py all-gpus  # which starts each suite through this script

unset PYTHONDONTWRITEBYTECODE  # pip compiled nothing, so each rank would compile torch again
export CUDA_STAND_IN=1 OMP_NUM_THREADS=1 PATH=$environment/bin:$PATH
export PYTHONPATH=$PWD:$PWD/tests/gpu/cuda LD_LIBRARY_PATH=$built
export MPITRAIN_TRITON=${MPITRAIN_TRITON:-0}  # the simulated GPUs run no machine code
export ACCELERATE_USE_CPU=false  # they have no device files either
export LD_PRELOAD=$built/libcudart.so:$built/libnccl.so.2
exec "$python" "$@"
