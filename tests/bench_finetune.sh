#!/usr/bin/env bash
# The fine-tune of docs/performance.md on two emulated nodes. Root only, on an idle machine.
#
#   tests/bench_finetune.sh FOLDER [options of mpitrain bench finetune]
#
# FOLDER gets a log and a JSON file of each series. SERIES names those to run, by default all, which
# takes an hour. A series that fails keeps its finished contenders. The rows that it prints are kept
# in docs/figures/time_to_loss.csv, from which `make figures` draws the README's plot.
set -euo pipefail
folder=$(realpath -m "${1:?give a folder for the results}")
shift
options=("$@")
cd "$(dirname "$0")/.."
mkdir -p "$folder"
unset PYTHONDONTWRITEBYTECODE
export MPITRAIN_CLUSTER=${MPITRAIN_CLUSTER:-finetune} OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=eth0
export HF_HUB_OFFLINE=1  # the nodes reach only each other
CLUSTER=tests/cluster/cluster.sh
POWER_SGD='optimizer:power_sgd(rank=16,warmup=0)'
CANDIDATES="optimizer:int8,optimizer:bf16,optimizer:local_sgd(every=4)+int8,$POWER_SGD"
PEER='gloo:power_sgd(rank=16)'
status=0

# series NAME RATE SEED CONTENDERS
series() {
    local name=$1 rate=$2 seed=$3 contenders=$4
    [[ " ${SERIES:-$name} " == *" $name "* ]] || return 0
    printf '\n== %s, after %d s\n' "$name" $SECONDS
    $CLUSTER shape "$rate"
    $CLUSTER exec 1 timeout -k 5 2400 .venv/bin/mpiexec -n 2 \
        -launcher ssh -launcher-exec "$PWD/tests/cluster/agent" -hosts node1,node2 \
        "$PWD/.venv/bin/python" -m mpi4py -m mpitrain.cli.bench finetune --steps 40 --seed "$seed" \
        "${options[@]}" --contenders "$contenders" --json "$folder/$name.json" < /dev/null 2>&1 |
        tee "$folder/$name.log" || { status=1; $CLUSTER kill 1; $CLUSTER kill 2; }
}

tests/cluster/install.sh
if [[ " $* " != *" --model"* ]]; then  # download the default model, unless it is in the cache
    fetch=(.venv/bin/python -c "import transformers as t
for auto in t.AutoTokenizer, t.AutoModelForCausalLM: auto.from_pretrained('distilbert/distilgpt2')")
    "${fetch[@]}" 2> /dev/null || HF_HUB_OFFLINE=0 timeout 900 "${fetch[@]}"
fi
$CLUSTER up 2
trap '$CLUSTER down' EXIT
trap 'exit 143' INT TERM

series pilot-1gbit 1gbit 0 "$CANDIDATES,hook:int8"
series pilot-100mbit 100mbit 0 "$CANDIDATES"
# The pilot's winners. The order rotates, so that a drift of the machine favors no contender.
series 1gbit-1 1gbit 1 "optimizer:int8,$PEER,gloo:fp16,gloo:dense"
series 1gbit-2 1gbit 2 "gloo:fp16,gloo:dense,optimizer:int8,$PEER"
series 1gbit-3 1gbit 3 "gloo:dense,$PEER,gloo:fp16,optimizer:int8"
series 100mbit-1 100mbit 1 "$POWER_SGD,$PEER,gloo:fp16,gloo:dense"
exit $status
