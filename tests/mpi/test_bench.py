"""The benchmark in ranks: every contender gives what numpy gives, and a wrong one ends the run."""

import numpy as np
import pytest

from mpitrain.cli.bench import contenders, limits, matrix, measure, pair, peers
from mpitrain.cli.bench.matrix_calls import Cell
from mpitrain.collectives import TABLE
from mpitrain.comm.communicator import Communicator
from mpitrain.errors import UsageError

pytestmark = pytest.mark.mpi(min_size=2)
COLLECTIVES = [*TABLE, "all_to_all"]


@pytest.fixture(scope="module", autouse=True)
def _end_peers(comm):
    yield
    peers.end(comm)  # later modules create a default process group of their own


def entered(make, task, names):
    """The contenders that these ranks and this dtype allow."""
    found = []
    for name in names:
        try:
            found.append(make(task, name))
        except UsageError:
            continue
    return found


@pytest.mark.few(4)
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "int8"])
@pytest.mark.parametrize("nbytes", [1, 1000, 40_000])
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_every_contender_is_right(comm, collective, nbytes, dtype):
    task = contenders.Task(comm, collective, nbytes, dtype)
    names = ["auto", "bound", "reproducible", "library", *TABLE.get(collective, ())]
    runners = entered(contenders.ours, task, names)
    if collective != "reduce":
        runners += entered(peers.peer, task, ["mpi"])
    assert len(runners) >= 2
    for runner in runners:
        measure.check(comm, runner)


@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_a_message_goes_there_and_back(comm, dtype):
    task = pair.task(comm, 1000, dtype)
    for runner in [pair.ours(task, "auto"), pair.ours(task, "tree"), pair.peer(task, "mpi")]:
        measure.check(comm, runner)
        assert runner.seconds(3) > 0


def test_gloo_is_right(comm):
    pytest.importorskip("torch")
    for collective in ("all_reduce", "reduce_scatter", "all_gather", "broadcast", "all_to_all"):
        task = contenders.Task(comm, collective, 4 * 60 * comm.size, "float32")
        measure.check(comm, peers.peer(task, "gloo"))


@pytest.mark.many_ranks
@pytest.mark.parametrize("collective", matrix.COLLECTIVES)
def test_every_interface_of_the_matrix_is_right(comm, collective):
    unequal = [(False, False)] if collective in matrix.WITH_BLOCKS else []
    for equal, is_async in [(True, True), *unequal]:
        for contender in Cell(comm, collective, 20_004, equal, is_async).contenders():
            measure.check(comm, contender)


def test_one_wrong_element_on_one_rank_ends_the_run_on_all_of_them(comm):
    task = contenders.Task(comm, "all_reduce", 4000, "float32")

    def almost():
        comm.all_reduce(task.x)
        if comm.rank == comm.size - 1:
            task.x[777] += 1

    with pytest.raises(measure.Wrong, match=f"1 of rank {comm.size - 1}'s.*the first at 777"):
        measure.interleaved(comm, [contenders.Contender(task, "almost", almost)], 2)


def test_a_contender_that_goes_wrong_later_is_found_too(comm):
    task = contenders.Task(comm, "all_reduce", 400, "float32")
    calls = []

    def tired():
        calls.append(1)
        if len(calls) < 3:
            comm.all_reduce(task.x)

    with pytest.raises(measure.Wrong, match="tired"):
        measure.interleaved(comm, [contenders.Contender(task, "tired", tired)], 2)


def test_all_take_turns_and_the_slowest_rank_counts(comm):
    order = []

    class Fixed:
        def __init__(self, name, seconds):
            self.name, self._seconds = name, seconds

        def seconds(self, calls):
            order.append(self.name)
            return self._seconds * (comm.rank + 1)

    samples = measure.interleaved(comm, [], 3, [Fixed("a", 1.0), Fixed("b", 2.0)])
    assert samples == {"a": [comm.size] * 3, "b": [2.0 * comm.size] * 3}
    assert order[-6:] == ["a", "b"] * 3


def test_the_gauges_move_what_they_say(comm):
    gauges = [limits.Copy(comm, 1 << 16), *limits.gauges(comm)]
    assert [gauge.name for gauge in gauges][:2] == ["copy", "cross"]
    assert all(gauge.seconds(2) > 0 for gauge in gauges[:2])
    assert set(gauges[0]._words) == {2**64 - 1}  # inverted by one call more than the two
    assert set(gauges[1]._target) == {255 - 5}  # what the next rank wrote last, inverted
    assert gauges[1].cores(1) in ("near", "far", "")
    for gauge in gauges[1:]:
        gauge.close()


def test_the_wire_is_measured_where_there_are_nodes(comm):
    two = Communicator(
        comm.mpi, comm.engine, tuple(rank % 2 for rank in range(comm.size)), timeout=30
    )
    cross, wire = limits.gauges(two)
    slowest = two.all_reduce(np.array([wire.seconds(2)]), "max")
    assert cross.seconds(2) > 0 and slowest[0] > 0
    assert (wire.seconds(1) > 0) == (two.local_rank == 0)
    cross.close()
    wire.close()
