#!/usr/bin/env bash
# Run programs as on a GPU where there is none: torch for CUDA, on the stand-in of runtime.cpp.
#
#   tests/cuda/stand_in/run.sh                      the tests of tests/cuda, on 2 ranks
#   tests/cuda/stand_in/run.sh COMMAND ...          python's own arguments; for example
#   tests/cuda/stand_in/run.sh -m mpitrain launch -n 2 -m stand_in.kernels jobs/train_text.py
#
# The first use makes .venv-cuda, some 6 GB, and the stand-in itself, which takes a C++ compiler.
set -euo pipefail
cd "$(dirname "$0")/../../.."
environment=$PWD/.venv-cuda
python=$environment/bin/python
built=$environment/stand-in
torch=2.14.1  # the newest that was tried; what constraints.txt names may be a build without CUDA

if [[ ! -e $environment/.installed ]]; then
    echo "installing torch for CUDA into $environment: minutes" >&2
    "${PYTHON:-python3}" -m venv "$environment"
    pip=("$python" -m pip --disable-pip-version-check --quiet)
    "${pip[@]}" install -c <(grep -v '^torch' constraints.txt) "torch==$torch" setuptools numpy \
        mpi4py mpich h5py pytest pytest-mpi
    "${pip[@]}" install --no-deps --no-build-isolation -e .
    touch "$environment/.installed"
fi
test -e mpitrain/_native/libmpitrain.so || "$python" native/build.py

sources=tests/cuda/stand_in
if [[ -n $(find $sources -name '*.h' -newer "$built/libcudart.so" -o \
        -name '*.cpp' -newer "$built/libcudart.so" 2>&1) ]]; then
    mkdir -p "$built"
    headers=$("$python" -c 'import importlib.util as u; print(u.find_spec("triton").submodule_search_locations[0])')
    version=$("$python" -c 'import torch; print(torch.version.cuda.split(".")[0])')
    echo "libcudart.so.$version { global: *; };" >"$built/versions"
    "${CXX:-c++}" -std=c++17 -O1 -fPIC -shared -Wall -Wno-attributes \
        -I"$headers/backends/nvidia/include" "$sources/runtime.cpp" -o "$built/libcudart.so.$version" \
        -Wl,-soname,"libcudart.so.$version" -Wl,--version-script="$built/versions" -ldl -lpthread
    # the driver's library is the same one under another name
    "${CXX:-c++}" -shared -o "$built/libcuda.so.1" -Wl,-soname,libcuda.so.1 -Wl,--no-as-needed \
        "$built/libcudart.so.$version" -Wl,-rpath,"$built"
    ln -sf "libcudart.so.$version" "$built/libcudart.so"
fi

export CUDA_STAND_IN=1 OMP_NUM_THREADS=1 PATH=$environment/bin:$PATH
export PYTHONPATH=$PWD:$PWD/tests/cuda LD_LIBRARY_PATH=$built LD_PRELOAD=$built/libcudart.so
if (($#)); then
    exec "$python" "$@"
fi

# What `mpitrain tune` would note after its trials, which look for the files of a GPU.
export MPITRAIN_TABLE=$built/table.json
if ! grep -qs aware_with "$MPITRAIN_TABLE"; then
    "$python" -m mpitrain tune -n 2 --aware intra --mapped --gates --pairs 6 --sizes 4K \
        --collectives all_reduce --output "$MPITRAIN_TABLE"
fi
tests=("$python" -m mpitrain launch -n 2 --no-tag-output -m pytest -q --with-mpi tests/cuda)
"${tests[@]}" -k "not the_kernels and not by_pointers"  # it runs no machine code
export STAND_IN_OPEN=1  # MPI itself may read device memory
exec "${tests[@]}" -k "not the_kernels and by_pointers"
