"""Verbs on device memory, on a device that is none: see fake_device.py. Not run on a GPU."""

import threading

import pytest
import torch
from all_to_all_ways import all_to_all_by
from fake_device import FakeDevice, Hazard, a_device, on_device
from fake_mistakes import NoProducer
from fake_streams import join
from test_stages import on_nodes, shapes

from mpitrain.collectives import TABLE
from mpitrain.collectives.step import chunk_bounds
from mpitrain.errors import Timeout, UsageError
from mpitrain.gradients.arena import place_of
from mpitrain.utils.torch_compat import storage_use_count

pytest.register_assert_rewrite("device_verbs")
from device_verbs import *  # noqa: E402, F403

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.fixture
def device(monkeypatch, comm):
    with a_device(monkeypatch, comm, FakeDevice(comm.rank)) as made:
        yield made


def test_only_what_is_needed_crosses(comm, device):
    x, bounds = on_device(torch.ones(1000)), chunk_bounds(1000, comm.size)
    mine = bounds[comm.rank + 1] - bounds[comm.rank]
    for verb, inward, outward in (
        (comm.reduce_scatter, 1000, mine),
        (comm.broadcast, *((0, 1000) if comm.rank else (1000, 0))),
    ):
        device.copied_in = device.copied_out = 0
        verb(x)
        assert (device.copied_in, device.copied_out) == (inward, outward)


@pytest.mark.parametrize("way", ["messages", "library"])
def test_an_all_to_all_between_nodes_crosses_too(comm, device, way):
    x = (torch.arange(comm.size) + 10.0 * comm.rank).repeat_interleave(1001)
    with all_to_all_by(way, comm):
        out = device.read(comm.all_to_all(device.on(x)))
    assert torch.equal(out, (10.0 * torch.arange(comm.size) + comm.rank).repeat_interleave(1001))


def test_what_is_bound_on_a_device_is_no_further_user_of_its_memory(comm, device):
    """Else the arena takes itself for kept by the program, and moves each step: `AliasTracker`."""
    x = on_device(torch.ones(1000))
    users = storage_use_count(place_of(x))
    bound = comm.lane("bound").bind("all_reduce", x, "sum")
    for turn in (1, 2):
        bound.start().wait(block=True)
        assert torch.equal(device.read(x), torch.full((1000,), float(comm.size**turn)))
    assert storage_use_count(place_of(x)) == users


@pytest.mark.many_ranks
@pytest.mark.mpi(min_size=3)
def test_segments_may_be_hierarchical_in_stages(comm, device):
    """Ranks that only say they are on several nodes: slots and messages take turns in a segment."""
    values = [torch.arange(2000.0) % 7 + rank for rank in range(comm.size)]
    bounds = chunk_bounds(2000, comm.size)
    lo, hi = bounds[comm.rank], bounds[comm.rank + 1]
    for nodes in shapes(comm.size)[:2]:
        several = on_nodes(comm, nodes)
        xs = [device.on(values[comm.rank]) for _ in range(3)]
        works = [several.all_reduce(x, algorithm="hierarchical", async_op=True) for x in xs]
        for work, x in zip(works, xs, strict=True):
            work.wait()
            assert torch.equal(device.read(x), sum(values))
        if TABLE["all_gather"]["hierarchical"].refuses(comm.size, nodes):
            continue
        chunk = several.reduce_scatter(device.on(values[comm.rank]), algorithm="hierarchical")
        assert torch.equal(device.read(chunk), sum(values)[lo:hi])
        every = several.all_gather(device.on(values[comm.rank]), algorithm="hierarchical")
        assert torch.equal(device.read(every), torch.stack(values))


# -- that a mistake would be found: devices that do one thing wrong --------------------------------


class NoArrival(FakeDevice):
    """The transfer does not wait until the copy to host memory has ended: that comes after it."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._over = threading.Event()
        self._in.put(self._over.wait, late=False)

    def copy_out(self, *arguments):
        self._over.set()
        return super().copy_out(*arguments)

    def ended(self, event):
        join(self._host, event.clock)
        return True


class NoOrder(FakeDevice):
    """The current stream does not wait for the copy back."""

    def order(self, event):
        pass


def found_wrong(comm, device):
    """Say whether a program on `device` is seen to be wrong, by the detector or by its result."""
    x = on_device(torch.zeros(500))
    device.later(x, comm.rank + 1.0)
    try:
        comm.all_reduce(x, async_op=True).wait()
        return not (device.read(x) == comm.size * (comm.size + 1) / 2).all()
    except Hazard:
        return True


@pytest.mark.parametrize("faulty", [NoProducer, NoArrival, NoOrder])
def test_an_omitted_event_is_found(comm, monkeypatch, faulty):
    with a_device(monkeypatch, comm, faulty(comm.rank)) as device:
        assert found_wrong(comm, device)


def test_the_same_program_on_a_right_device_is_not_found_wrong(comm, device):
    assert not found_wrong(comm, device)


# -- what is refused ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    "make, message",
    [
        (lambda: torch.ones(3, device="meta"), r"'meta': it has no values"),
        (lambda: torch.ones(3).to_sparse(), r"torch.sparse_coo has no flat buffer.*to_dense"),
    ],
)
def test_memory_of_other_kinds_is_refused(comm, make, message):
    with pytest.raises(UsageError, match=message):
        comm.all_reduce(make())


def test_a_list_over_several_devices_is_refused(comm, device):
    with pytest.raises(UsageError, match="one device, this one of cpu, privateuseone:0"):
        comm.all_reduce([torch.ones(3), on_device(torch.ones(3))])


def test_bind_refuses_a_device(comm, device):
    with pytest.raises(UsageError, match="contiguous host tensor"):
        comm.bind("all_reduce", on_device(torch.ones(3)))


def test_block_ends_with_the_deadline(comm, device):
    work = comm.all_reduce(on_device(torch.ones(8)), async_op=True)
    work.wait(block=True)
    device.ended = lambda event: False  # a stream that does not get there
    with pytest.raises(Timeout, match="copy to the device has not ended"):
        work.wait(timeout=0.05, block=True)
