"""What is particular to NCCL: routing, and one order of calls on all ranks.

The simulated NCCL aborts if the ranks' orders differ. The other files have `by_nccl` cases too.
"""

import random
import threading
import time
from itertools import accumulate
from unittest import mock

import pytest
import torch
from device_methods import METHODS
from device_training import KINDS, batch, model, train

import mpitrain as mt
from mpitrain.backend.work import Future
from mpitrain.errors import UsageError
from mpitrain.utils.torch_compat import storage_use_count

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.parametrize("device", ["by_nccl"], indirect=True),
]


def flat(net):
    return torch.cat([param.detach().cpu().flatten() for param in net.parameters()])


@pytest.mark.parametrize(
    ("dtype", "algorithm", "calls"),
    [
        (torch.float32, "auto", 1),
        (torch.float32, "ring", 0),
        (torch.float32, "library", 0),
        (torch.int16, "auto", 0),
        (torch.complex64, "auto", 0),
    ],
)
def test_named_algorithms_and_other_dtypes_use_mpi(comm, device, counters, dtype, algorithm, calls):
    x, before = device.on(torch.ones(9, dtype=dtype)), counters.stand_in_nccl_calls()
    comm.all_reduce(x, algorithm=algorithm)
    comm.all_gather_object(x)
    comm.all_reduce(torch.ones(9))
    assert counters.stand_in_nccl_calls() - before == calls
    assert (device.read(x) == comm.size).all()


@pytest.mark.parametrize(
    ("options", "uses_nccl"),
    [(METHODS[name], True) for name in ("int8", "gtop_k", "local_sgd", "diloco")]
    + [(METHODS[name], False) for name in ("gossip", "ssp", "asp")]
    + [({"algorithm": "ring"}, False), ({}, True)],  # the last reuses a channel that was MPI's
)
def test_asynchronous_methods_use_mpi(comm, device, counters, options, uses_nccl):
    net = model(device, width=64)
    with mt.DistributedOptimizer(KINDS["sgd"](net.parameters()), net, **options) as optimizer:
        before = counters.stand_in_nccl_calls()
        for step in range(2):
            net(device.on(batch(step, comm.rank)[0])).mean().backward()
            optimizer.step()
        assert (counters.stand_in_nccl_calls() > before) == uses_nccl


@pytest.mark.nccl
@pytest.mark.parametrize("lengths", [(8, 8, 8), (9, 8, 8), (7, 9, 8), (0, 20, 1)], ids=str)
def test_chunks_may_be_uneven_or_empty(comm, device, lengths):
    bounds = (0, *accumulate((lengths * comm.size)[: comm.size]))
    values, channel = torch.arange(float(bounds[-1])), comm.lane("chunks")
    x = device.on(values * (comm.rank + 1))
    channel.reduce_scatter(x, "sum", bounds=bounds).wait()
    channel.all_gather(x, bounds=bounds).wait()
    assert torch.equal(device.read(x), values * sum(range(comm.size + 1)))


@pytest.mark.nccl
def test_channels_and_overlapping_groups_are_used_in_any_order(comm, device):
    groups = [comm.split(None if comm.rank == left_out else 0) for left_out in range(comm.size)]
    groups = [comm, comm, comm.split(0, key=-comm.rank), *filter(None, groups)]
    channels = [(group.size, group.lane("any order")) for group in groups]
    chance = random.Random(comm.rank)
    for turn in range(15):
        started = []
        for size, channel in chance.sample(channels, len(channels)):
            time.sleep(chance.choice([0, 0, 0.002]))
            x = device.on(torch.full((len(channel.lane.name),), float(turn)))
            started.append((size, channel.all_reduce(x, "sum")))
        for size, work in chance.sample(started, len(started)):
            assert (device.read(work.result()) == turn * size).all()


@pytest.mark.nccl
def test_a_rank_with_an_unused_layer_trains_beside_batch_norm(comm, device):
    """Rank 1 submits its buckets after the batch norm's backward, and the others before."""

    def run(where):
        net = model()
        net.insert(1, mt.SyncBatchNorm(24))
        plain = KINDS["sgd"](net.to(where).parameters())
        with mt.DistributedOptimizer(plain, net, schedule="wait_free", bucket_bytes=200) as opt:
            for step in range(3):
                opt.zero_grad()
                used = net[:-1] if comm.rank == 1 and step else net
                used(batch(step, comm.rank)[0].to(where)).square().mean().backward()
                opt.step()
        return flat(net)

    torch.testing.assert_close(run(device.where), run("cpu"))


@pytest.mark.parametrize("schedule", ["wait_free", "priority", "dear"])
def test_compressed_buckets_keep_their_order_when_ranks_are_late(comm, device, schedule):
    net, chance = model(device, width=128), random.Random(comm.rank)
    for param in net.parameters():
        param.register_hook(lambda _: time.sleep(chance.choice([0, 0.02])))
    start, plain = flat(net), KINDS["sgd"](net.parameters())
    options = {"schedule": schedule, "bucket_bytes": 800, "compressor": "int8"}
    with mt.DistributedOptimizer(plain, net, **options) as optimizer:
        train(comm, device, net, optimizer, 3)
    assert not torch.equal(flat(net), start)
    assert all(torch.equal(flat(net), other) for other in comm.all_gather_object(flat(net)))


def test_a_mean_is_a_plain_sum_that_does_not_overflow(comm, device):
    """NVLink SHARP takes no other op."""
    x = device.on(torch.full((4,), 49152.0, dtype=torch.float16))
    with mock.patch("torch.distributed.all_reduce", wraps=torch.distributed.all_reduce) as calls:
        comm.all_reduce(x, "mean")
    assert calls.call_args.args[1] == torch.distributed.ReduceOp.SUM
    assert (device.read(x) == 49152).all()


@pytest.mark.nccl
@pytest.mark.parametrize("op", ["max", "min"])
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
def test_max_and_min_keep_a_nan(comm, device, counters, op, dtype):
    values = torch.randn(comm.size, 8 * comm.size + 1, generator=torch.Generator().manual_seed(0))
    values[0, 0], values[1, 1], values[0, 2], values[1, 3] = torch.inf, -torch.inf, 1e-42, 0
    values[0, 4::8], values[-1, 5::8] = torch.nan, -torch.nan
    values, calls = values.to(dtype), counters.stand_in_nccl_calls()
    expected = getattr(values, f"a{op}")(dim=0)  # torch's keep a NaN
    results = [
        (comm.all_reduce(device.on(values[comm.rank]), op), expected),
        (comm.reduce(device.on(values[comm.rank]), 1, op), expected if comm.rank == 1 else None),
        (
            comm.reduce_scatter(device.on(values[comm.rank]), op),
            expected.tensor_split(comm.size)[comm.rank],
        ),
    ]
    for result, wanted in results:
        wanted = values[comm.rank] if wanted is None else wanted
        torch.testing.assert_close(device.read(result), wanted, rtol=0, atol=0, equal_nan=True)
    assert counters.stand_in_nccl_calls() - calls == 3


def test_a_mean_of_the_loss_may_precede_backward(comm, device):
    loss = (x := device.on(torch.tensor(9.0)).requires_grad_()).sqrt()
    comm.all_reduce(loss.detach(), "mean")
    loss.backward()
    assert x.grad.item() == pytest.approx(1 / 6)


def test_the_first_exchange_may_begin_in_inference_mode(comm, device):
    net, options = model(device, width=64), {"compressor": "int4", "synchronizer": "local_sgd"}
    optimizer = mt.DistributedOptimizer(KINDS["sgd"](net.parameters()), net, **options)
    net(device.on(batch(0, comm.rank)[0])).mean().backward()
    optimizer.step()
    with torch.inference_mode():
        optimizer.close()
    assert all(torch.equal(flat(net), other) for other in comm.all_gather_object(flat(net)))


def test_a_callback_may_return_a_tensor_without_storage(device):
    future, value = Future(devices=[device.where]), torch.eye(2).to_sparse_csr()
    future.resolve(lambda: value)
    assert future.wait() is value


def test_a_users_compressor_stays_in_the_threads_of_the_program(comm, device):
    """It may use torch's global generator, which a recomputed dropout needs for itself."""
    streams, threads = set(), set()

    class Own(mt.Int8):
        def encode(self, values, message, left):
            streams.add(torch.cuda.current_stream())
            threads.add(threading.current_thread().name)
            super().encode(values, message, left)

    net = model(device, width=64)
    with mt.DistributedOptimizer(KINDS["sgd"](net.parameters()), net, compressor=Own()) as opt:
        train(comm, device, net, opt, 1)
    assert streams == {torch.cuda.current_stream()} and "mpitrain" not in str(threads)


def test_the_host_runs_ahead_of_a_busy_gpu(comm, device):
    x, busy = device.on(torch.ones(8)), torch.cuda.Event()
    torch.cuda._sleep(2_000_000_000)
    busy.record()
    for _ in range(3):
        comm.all_reduce(x)
    assert not busy.query()
    assert (device.read(x) == comm.size**3).all()


@pytest.mark.parametrize("collective", ["all_reduce", "reduce_scatter", "all_gather"])
def test_no_view_of_the_operand_outlives_the_wait(comm, device, collective):
    """The optimizer would take it for a kept gradient, and move to a new buffer in every step."""
    x, channel = device.on(torch.ones(8 * comm.size)), comm.lane("views")
    storage = x.untyped_storage()
    before = storage_use_count(storage._cdata)
    torch.cuda._sleep(100_000_000)
    (work := getattr(channel, collective)(x)).wait()
    assert storage_use_count(storage._cdata) == before and work.value is x


def test_one_element_with_a_stride_is_broadcast(comm, device):
    x = device.on(torch.full((1, 3), float(comm.rank)))
    comm.broadcast(x[:, 1], root=1)
    assert device.read(x).tolist() == [[comm.rank, 1, comm.rank]]


def test_a_nan_in_one_shard_shows_in_the_maximum_norm(comm, device):
    net = model(device)
    with mt.DistributedOptimizer(KINDS["sgd"](net.parameters()), net, schedule="dear") as optimizer:
        train(comm, device, net, optimizer, 2)
        optimizer.zero_grad()
        (net(device.on(batch(0, 0)[0])).sum() + net[0].bias[0] * torch.nan).backward()
        assert optimizer.clip_grad_norm_(1.0, torch.inf).isnan()


def test_a_later_init_cannot_change_the_backend(comm, device):
    assert mt.init(device_backend="nccl") is mt.init() is comm
    with pytest.raises(UsageError, match="already initialized with 'nccl'"):
        mt.init(device_backend="mpi")
