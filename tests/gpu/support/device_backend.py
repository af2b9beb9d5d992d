"""torch.distributed with device tensors: ../mpi runs this on a fake device, ../cuda on a GPU.

`device` is as in device_verbs. The oracles are closed formulas.
"""

import pytest
import torch
import torch.distributed as dist


@pytest.fixture(scope="module")
def group(comm):
    dist.init_process_group("mpitrain")
    yield dist.group.WORLD
    dist.destroy_process_group()


def computed_late(device, value, count=4):
    """Return a tensor whose value is still queued on the current stream."""
    x = device.on(torch.full((count,), -1.0))
    device.later(x, value)
    return x


def values_of(device, tensors):
    return [device.read(x).unique().item() for x in tensors]


@pytest.mark.one_transport("through_host_memory")
@pytest.mark.parametrize("async_op", [False, True])
def test_gather_and_scatter_take_device_tensors(comm, device, group, async_op):
    root, ranks = comm.size - 1, range(comm.size)
    chunks = [computed_late(device, -2) for _ in ranks] if comm.rank == root else None
    work = dist.gather(computed_late(device, comm.rank), chunks, dst=root, async_op=async_op)
    assert not async_op or work.wait()
    if comm.rank == root:
        assert values_of(device, chunks) == list(ranks)
        chunks = [computed_late(device, 10 + rank) for rank in ranks]
    output = computed_late(device, -2, 8)
    work = dist.scatter(output[::2], chunks, src=root, async_op=async_op)
    assert not async_op or work.wait()
    assert device.read(output).tolist() == [10 + comm.rank, -2] * 4


@pytest.mark.one_transport("through_host_memory")
def test_all_to_all_takes_device_tensors(comm, device, group):
    ranks = range(comm.size)
    sources = [computed_late(device, 10 * comm.rank + peer, peer + 1) for peer in ranks]
    outputs = [computed_late(device, -2, comm.rank + 1) for _ in ranks]
    expected = [10 * peer + comm.rank for peer in ranks]
    dist.all_to_all(outputs, sources)
    assert values_of(device, outputs) == expected
    output = computed_late(device, -2, comm.size * (comm.rank + 1))
    splits = [comm.rank + 1] * comm.size, [peer + 1 for peer in ranks]
    dist.all_to_all_single(output, torch.cat(sources), *splits, async_op=True).get_future().wait()
    assert values_of(device, output.chunk(comm.size)) == expected


@pytest.mark.one_transport("through_host_memory")
@pytest.mark.parametrize("any_source", [False, True])
def test_send_and_recv_take_device_tensors(comm, device, group, monkeypatch, any_source):
    monkeypatch.setattr("mpitrain.backend.p2p.CHUNK_BYTES", 8)
    before, after = (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size
    output = computed_late(device, -2, 8)
    sent = dist.isend(computed_late(device, comm.rank, 8)[::2], after)
    assert dist.recv(output[1::2], None if any_source else before) == before
    sent.wait()
    assert device.read(output).tolist() == [-2, before] * 4


@pytest.mark.one_transport("through_host_memory")
@pytest.mark.filterwarnings("ignore:.*is deprecated:FutureWarning")
def test_the_engines_collectives_take_device_tensors(comm, device, group):
    gathered, total = device.on(torch.zeros(4 * comm.size)), sum(range(comm.size))
    dist.all_gather_into_tensor(gathered, computed_late(device, comm.rank))
    assert values_of(device, gathered.chunk(comm.size)) == list(range(comm.size))
    summed, own, copy = (computed_late(device, comm.rank) for _ in range(3))
    dist.all_reduce(summed)
    dist.reduce_scatter_tensor(own, computed_late(device, comm.rank, 4 * comm.size))
    dist.broadcast(copy, 1)
    assert values_of(device, [summed, own, copy]) == [total, total, 1]


@pytest.mark.filterwarnings("ignore:.*is deprecated:FutureWarning")
def test_reduce_scatter_leaves_a_device_input_alone(comm, device, group):
    source, output = computed_late(device, comm.rank + 1, 4 * comm.size), computed_late(device, -2)
    dist.reduce_scatter_tensor(output, source)
    assert values_of(device, [output, source]) == [sum(range(comm.size + 1)), comm.rank + 1]
