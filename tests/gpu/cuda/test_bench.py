"""`mpitrain bench --device gpu`: what it times leaves the right result, and is told as it is."""

import shlex

import pytest

from mpitrain.cli.bench import contenders, limits, measure, models, peers, step
from mpitrain.errors import UsageError

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.parametrize(
        "device", ["through_host_memory", "by_gates", "by_nccl"], indirect=True
    ),
]


@pytest.mark.parametrize(
    "dtype", ["float32", "bfloat16", pytest.param("int8", marks=pytest.mark.each_transport)]
)
@pytest.mark.parametrize(
    "name", ["all_reduce", "reduce_scatter", "all_gather", "broadcast", "reduce", "all_to_all"]
)
def test_every_collective_is_checked_and_timed(comm, device, name, dtype):
    task = contenders.Task(comm, name, 3000, dtype, on_device=True)
    other = "direct" if name == "all_to_all" else "library"
    entered = [contenders.ours(task, "auto"), contenders.ours(task, other)]
    samples = measure.interleaved(comm, entered, 2, [limits.Staged(comm, task.nbytes)])
    assert set(samples) == {"auto", other, "copy"}
    assert all(seconds > 0 for row in samples.values() for seconds in row)


def test_what_cannot_be_measured_there_says_why(comm, device):
    task = contenders.Task(comm, "all_reduce", 3000, "float32", on_device=True)
    with pytest.raises(UsageError, match="bound"):
        contenders.ours(task, contenders.BOUND)
    with pytest.raises(UsageError, match="crash"):
        peers.peer(task, "mpi")


def test_a_step_is_timed_beside_ddp_and_all_ways_hold_the_same_model(
    comm, device, gloo, monkeypatch
):
    sizes = {"layers": 1, "width": 64, "vocabulary": 100, "batch": 1}
    monkeypatch.setitem(models.MODELS, "gpt_small", (models.gpt, sizes))
    chosen = step.check(
        [
            *shlex.split("step --device gpu --model gpt_small --rounds 1 --steps 1"),
            *shlex.split("--schedule dear --bucket-bytes 4M"),
        ]
    )
    text = step.compared(chosen, comm, {"when": "", "how": "", "where": ""})
    assert all(f"\n{name} " in text for name in ("alone", "no_exchange", "dear", "ddp"))
    peers.end(comm)
