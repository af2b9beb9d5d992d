"""The trace in ranks: clocks that stand apart are brought together, and a step is recorded."""

import tempfile
import time
from pathlib import Path

import pytest

from mpitrain import trace
from mpitrain.cli.reports import clocks as lines
from mpitrain.cli.reports import read
from mpitrain.executors.watchdog import clocks

AHEAD, DRIFT = 5.0, 1e-2


@pytest.fixture
def folder(comm):
    own = tempfile.TemporaryDirectory() if comm.rank == 0 else None
    yield Path(comm.broadcast_object(own.name if own else None))
    trace.stop()
    comm.barrier()
    if own:
        own.cleanup()


@pytest.mark.long
@pytest.mark.mpi(min_size=2)
def test_five_seconds_and_one_percent_between_clocks_are_taken_out(comm, folder, monkeypatch):
    """All ranks of one host share its clock, so the truth is known."""
    if comm.node_count > 1:
        pytest.skip("the ranks do not share a clock")
    if comm.rank:
        monkeypatch.setattr(
            trace, "now", lambda: comm.rank * AHEAD + time.monotonic() * (1 + DRIFT)
        )
    mine = comm.mpi.Dup()
    trace.start(folder, comm.rank, comm.size)
    clocks.note(mine, "clock at the start")
    beats = []
    for _ in range(20):
        beats.append((time.monotonic(), trace.now(), time.monotonic()))
        time.sleep(0.05)
    clocks.note(mine, "clock at the end")
    mine.Free()
    trace.stop()
    comm.barrier()
    line = lines.line(read.ranks(folder)[comm.rank].facts)
    # the truth lies between two readings of the host's clock
    wrong = max(
        max(before - line.moment(shown), line.moment(shown) - after, 0.0)
        for before, shown, after in beats
    )
    errors = comm.all_gather_object((wrong, line.error(beats[0][1]), line.drift))
    for rank, (wrong, bound, drift) in enumerate(errors):
        assert wrong <= bound + 1e-9, f"rank {rank}: {wrong} of {bound}"
        assert bound < DRIFT / 2  # in the second between the readings the clocks part by twice that
        assert drift == pytest.approx(-DRIFT / (1 + DRIFT) * (rank > 0), abs=2 * bound)


def test_a_step_of_training_is_recorded_with_its_parts(comm, folder):
    torch = pytest.importorskip("torch")
    import mpitrain

    trace.start(folder, comm.rank, comm.size)
    model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 8))
    optimizer = mpitrain.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1), model, comm
    )
    for _ in range(4):
        optimizer.zero_grad()
        model(torch.ones(4, 64)).sum().backward()
        optimizer.step()
    trace.stop()
    comm.barrier()
    rank = read.ranks(folder)[comm.rank]
    for name in ("forward", "backward", "optimizer"):
        assert len([span for span in rank.on("program") if span.name == name]) == 4
    ordered = {span.about["step"]: span for span in rank.on("steps")}
    assert list(ordered) == [1, 2, 3, 4]
    for span in rank.on("program"):
        if span.name == "backward":
            assert any(
                step.begin <= span.begin and span.end <= step.end for step in ordered.values()
            )
    if comm.size == 1:
        return
    buckets = [
        span
        for span in rank.spans
        if span.about.get("lane", "").startswith("world bucket")
        and span.about.get("call", "").startswith("all_reduce mean")
    ]
    assert len({span.about["place"] for span in buckets}) >= 4
    assert {span.about["call"] for span in buckets} == {buckets[0].about["call"]}
    waits = [span for span in rank.on("program") if span.name == "wait"]
    assert waits and all(wait.begin <= wait.end for wait in waits)
