#!/usr/bin/env bash
# `make bench`: the figures of docs/performance.md. Run it on an otherwise idle machine.
# The part on emulated nodes needs root and Debian; without them it is left out.
set -euo pipefail
cd "$(dirname "$0")/.."
unset PYTHONDONTWRITEBYTECODE

run() {
    printf '\n$ %s\n' "$*"
    timeout 900 "$@"
}

# With `mapped`, each call is timed by itself, which is too coarse for the shortest messages.
on_a_node() {
    run "$@" all_reduce --peers mpi --sizes 8,1K --algorithms auto
    run "$@" all_reduce --peers mpi --sizes 64K,256K,1M,16M,64M --algorithms auto,mapped
    run "$@" matrix --pairs 30
}

# The MPI libraries at their fastest: malloc keeps their temporary buffers.
MALLOC=GLIBC_TUNABLES=glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold=10737418240
on_a_node env $MALLOC .venv/bin/mpitrain bench
# Whether Open MPI's single-copy transfers (CMA) help depends on the size and host.
for copies in "" OMPI_MCA_smsc=^cma; do
    on_a_node env $MALLOC $copies .venv-openmpi/bin/mpitrain bench
done
if [ "$(uname -m)" = x86_64 ]; then
    INTEL=$PWD/build/intel-mpi
    [ -x "$INTEL/bin/mpiexec" ] ||
        .venv/bin/python -m pip install --quiet --no-deps -c constraints.txt --prefix "$INTEL" impi-rt
    on_a_node env $MALLOC I_MPI_ROOT="$INTEL" I_MPI_FABRICS=shm PATH="$INTEL/bin:$PATH" \
        MPI4PY_LIBMPI="$INTEL/lib/libmpi.so.12" OMP_NUM_THREADS=1 \
        mpiexec -n 2 .venv/bin/mpitrain bench
else
    echo "not x86-64: Intel MPI is left out"
fi
for dtype in float32 bfloat16; do
    run .venv/bin/mpitrain bench all_reduce -n 2 --sizes 1M,16M,64M --algorithms mapped --dtype $dtype
done
for model in mlp resnet50; do
    run .venv/bin/mpitrain bench step -n 2 --model $model --optimizer adamw --schedule auto,dear \
        --peers ddp,ddp_mpitrain --rounds 20 --steps 2
done
for ranks in 1 2; do
    run .venv/bin/mpitrain bench run -n $ranks --entries optimizer,ddp,fsdp
done
# Our save also compares the ranks' weights, tries direct and cached writes and keeps the faster. It
# verifies and prunes in a background thread; the peers only delete.
run .venv/bin/mpitrain bench ckpt -n 2 --rounds 7 --peers dcp
# Kills at seeded steps. All contenders save to /dev/shm every 10 steps: mpitrain with snapshots,
# and torchrun with a static rendezvous, DDP over gloo and torch.distributed.checkpoint.
run .venv/bin/mpitrain bench recovery -n 2
# 8192 synthetic 64 x 64 images from the page cache, with two workers; it needs 1.2 GB of temporary
# space. The peer keeps the file open and reads one sample per call. Peak memory is measured over
# one epoch, read chunk by chunk.
run .venv/bin/mpitrain bench data
run .venv/bin/mpitrain bench hsdp -n 4 --memory --steps 2 \
    --methods 'int8,int4,top_k,diloco(every=2),diloco(every=2)+int4'

if [ "$(id -u)" != 0 ]; then
    echo "not root: the benchmarks on emulated nodes are left out"
    exit
fi
tests/cluster/install.sh
NODES=(.venv/bin/python tests/cluster/steps.py --delay 50 --timeout 400)
# It writes the data of the section on schedules, and of its picture.
timeout 5400 .venv/bin/python tests/cluster/schedules.py docs/figures
# The MPI peer runs in the same processes, so it has the same transport defaults.
for venv in .venv .venv-openmpi; do
    FAST=("$venv/bin/python" tests/cluster/steps.py --delay 50 --rate 10gbit --program bench.py)
    for layout in "1 1" "2 2" "1 1 1 1"; do
        run "${FAST[@]}" --layout $layout -- all_reduce --sizes 64K..64M --peers mpi,gloo --pairs 8
    done
done
run "${NODES[@]}" --rate 1gbit --layout 1 1 --program bench.py -- matrix --pairs 7 \
    --sizes 5000,300000,3000000 --modes blocking
run "${NODES[@]}" --rate 1gbit --layout 2 2 --program bench.py -- matrix --pairs 5 \
    --sizes 5000,300000,1500000 --modes blocking
for layout in "1 1" "2 2"; do
    run "${NODES[@]}" --layout $layout --rate 1gbit -- --model replay:resnet50 --schedule wait_free \
        --methods bf16,int8 --peers ddp,ddp_fp16 --bucket-bytes 8M --rounds 6 --steps 2
done
run "${NODES[@]}" --layout 2 2 --rate 250mbit --timeout 400 -- --model replay:resnet50 \
    --schedule wait_free --bucket-bytes 8M --peers ddp_fp16,ddp_int8 --rounds 7 --steps 1
run "${NODES[@]}" --layout 2 2 --rate 1gbit --program bench.py -- hsdp --layers 3 --width 2048
run "${NODES[@]}" --layout 2 2 --rate 250mbit --program bench.py -- hsdp --layers 6
run "${NODES[@]}" --layout 2 2 --rate 1gbit --timeout 600 --program bench.py -- hsdp --layers 3 \
    --width 2048 --methods diloco
run "${NODES[@]}" --layout 1 1 1 1 --rate 100mbit -- --model replay:text --schedule wait_free \
    --methods 'bf16,int8,local_sgd(every=8),local_sgd(every=8)+int8' --peers ddp,ddp_fp16 \
    --rounds 5 --steps 16
