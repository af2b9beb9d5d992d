"""The commands that take several nodes run on two, which share only the working directory."""

import re
import sys

import pytest
from cluster.emulated import HERE
from cluster.test_hosts import launch

COLLECTIVES = "all_reduce", "reduce_scatter", "all_gather", "broadcast", "all_to_all", "p2p"
TINY = "--layers=1 --width=16 --steps=1 --methods=int8"
# Each command, and a line of its results. tests/slurm has `submit`, `jobs` and `preflight`.
COMMANDS = {
    "tune --sizes=1K --pairs=6 --collectives=all_reduce --output=table": "written to table",
    **{f"bench {name} --sizes=1K --pairs=1 --peers=gloo": r"1K gloo +\d" for name in COLLECTIVES},
    "bench matrix --sizes=70004 --pairs=1": r"all_to_all +70004 unequal +async( +[\d.]+){5}",
    # With --slow, it takes no measurements for predictions.
    "bench step --model=replay:six --slow=1.1 --schedule=at_end --rounds=1 --steps=1": r"ddp +\d",
    f"bench memory {TINY},ddp": r"ddp +-?\d",
    f"bench hsdp {TINY} --shards=1 --rounds=1": r"int8 +\d",
    "bench ckpt --mib=1 --tensors=2 --rounds=1 --peers=dcp,torch_save": r"dcp_load +\d",
    "doctor --mpi": r"PASS +shared writes .* 2 nodes",  # last, because it finalizes MPI
}


def check_commands(cluster, folder, commands):
    program = HERE / "programs" / "commands.py"
    output = launch(cluster, folder, sys.executable, "-H", "node1,node2", program, *commands).stdout
    *reports, _ = output.split("[0] passed: ")
    for (command, result), report in zip(commands.items(), reports, strict=True):
        assert re.search(result, report) and f"[1] passed: {command}\n" in output, report


def test_doctor_tune_and_the_benchmarks_run_on_two_nodes(cluster, tmp_path):
    check_commands(cluster, tmp_path, COMMANDS)


@pytest.mark.rare  # three processes import Transformers
def test_bench_finetune_runs_on_two_nodes(cluster, tmp_path):
    from system.test_bench_finetune import tiny_model

    tiny_model(tmp_path / "model")
    command = "bench finetune --model=model --steps=3 --context=16 --eval-from=3 --held-out=2"
    check_commands(cluster, tmp_path, {command: r"reached +3 .* gloo:dense"})
