"""Programs that use several streams as torch prescribes. The oracle is the same run on the CPU.

None of them delays a stream: the simulated GPU does. Products and sums of these inputs are exact.
"""

import contextlib
import ctypes
import threading
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from device_backend import group  # noqa: F401
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

import mpitrain as mt
import mpitrain.horovod as hvd
from mpitrain.compressors.pipeline import Pipeline
from mpitrain.horovod import overlap

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.one_transport("through_host_memory"),
    pytest.mark.filterwarnings("ignore:.*AccumulateGrad"),
]
needs_group = pytest.mark.usefixtures("group")
STEPS, WIDTH, TOWERS = 6, 32, 4
SECONDS = 30  # for an exchange on a busy machine


class Towers(torch.nn.Module):
    """Independent layers, which take turns on the current stream and on two others."""

    def __init__(self, where, functional=False, new_streams=False, irregular=False):
        super().__init__()
        layers = (torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(TOWERS))
        self.layers = torch.nn.ModuleList(layers).to(where)
        for param in self.parameters():
            torch.nn.init.ones_(param)
        self.module, self.sides = torch.get_device_module(where), []
        self.functional, self.new_streams, self.irregular = functional, new_streams, irregular

    def forward(self, x, step=0):
        main, outputs = self.module.current_stream(), []
        if self.new_streams or not self.sides:
            self.sides = [self.module.Stream(), self.module.Stream()]
        for side in self.sides:
            side.wait_stream(main)
        for index, layer in enumerate(self.layers):
            if not (self.irregular and index == step % TOWERS):
                with self.module.stream([*self.sides, main][index % 3]):
                    outputs.append(x @ layer.weight.T if self.functional else layer(x))
        for side in self.sides:
            main.wait_stream(side)
        return torch.stack(outputs).sum()


def train(comm, model, optimizer, accumulate=False):
    """Return the losses and the last weights. The host waits for neither until the end."""
    where, losses = next(model.parameters()).device, []
    generator = torch.Generator().manual_seed(comm.rank)
    inputs = torch.randint(9, (STEPS, 1, WIDTH), generator=generator).float().to(where)
    for step, x in enumerate(inputs):
        optimizer.zero_grad(set_to_none=not accumulate)
        if accumulate:
            with optimizer.no_sync():
                model(x, step + 1).backward()
        loss = model(x, step)
        loss.backward()
        losses.append(loss := loss.detach())
        optimizer.step()
    return [x.detach().to("cpu", copy=True) for x in (*losses, *model.parameters())]


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.25)


@contextlib.contextmanager
def side_stream(where):
    module = torch.get_device_module(where)
    main, side = module.current_stream(), module.Stream()
    side.wait_stream(main)
    with module.stream(side):
        yield
    main.wait_stream(side)


@pytest.mark.parametrize(
    "program, options",
    [
        ("irregular accumulate", {"schedule": "wait_free"}),
        ("new_streams", {"schedule": "wait_free", "compressor": "int4"}),
        ("functional", {"schedule": "priority"}),
        ("new_streams", {"schedule": "priority", "compressor": "int8"}),
        ("functional", {"schedule": "dear", "compressor": "int8"}),
        ("irregular accumulate", {"schedule": "dear", "shard_state": False}),
        ("", {"synchronizer": mt.LocalSGD(every=2, start=4), "schedule": "wait_free"}),
        ("", {"synchronizer": mt.OneBitDiLoCo(every=2, overlap=True)}),
    ],
    ids=str,
)
def test_the_optimizer_trains_a_model_with_several_streams(comm, device, program, options):
    def run(where):
        flags = dict.fromkeys(program.split(), True)
        accumulate = flags.pop("accumulate", False)
        model, two_layers = Towers(where, **flags), 8 * WIDTH**2
        with mt.DistributedOptimizer(sgd(model), model, bucket_bytes=two_layers, **options) as made:
            return train(comm, model, made, accumulate)

    assert_close(run(device.where), run("cpu"))


@needs_group
@pytest.mark.parametrize("hook", [None, "fp16", "int4"])
def test_ddp_may_be_created_on_a_side_stream(comm, device, hook):
    """As Lightning does. DDP then reduces on that stream, and reads the result on another."""

    def run(where):
        with side_stream(where):
            model = DistributedDataParallel(Towers(where), bucket_cap_mb=0.001)
        if hook == "fp16":
            model.register_comm_hook(None, fp16_compress_hook)
        state = mt.register_compression(model, hook) if hook == "int4" else None
        with contextlib.closing(state) if state else contextlib.nullcontext():
            return train(comm, model, sgd(model))

    assert_close(run(device.where), run("cpu"))


@needs_group
def test_the_ddp_hook_may_be_called_on_several_streams(comm, device):
    """Each gradient has a bucket of DDP's, and the stream of a graph that is older than DDP."""

    def run(where):
        towers = Towers(where)
        towers.graph = towers(torch.ones(1, WIDTH, device=where))
        model = DistributedDataParallel(towers, bucket_cap_mb=0.001, find_unused_parameters=True)
        with contextlib.closing(mt.register_compression(model, "int4")):
            return train(comm, model, sgd(model))

    assert_close(run(device.where), run("cpu"))


@pytest.mark.parametrize("device", ["through_host_memory"], indirect=True)
def test_both_phases_of_an_overlapped_exchange_pass_a_busy_stream(comm, device, counters):
    """The program's stream stands still, as if within a step, while the thread works."""

    def run(where):
        model, method = Towers(where), mt.OneBitDiLoCo(every=1, overlap=True)
        with mt.DistributedOptimizer(sgd(model), model, synchronizer=method) as optimizer:
            return train(comm, model, optimizer)

    def held_up(pipeline):
        gate, stream = threading.Event(), torch.cuda.current_stream()
        hold = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(lambda _: gate.wait(2 * SECONDS))
        start = threading.Thread.start

        def hold_then_start(thread):
            counters.cudaLaunchHostFunc(ctypes.c_void_p(stream.cuda_stream), hold, None)
            start(thread)
            thread.join(SECONDS)
            ended.append(not thread.is_alive())

        with mock.patch.object(threading.Thread, "start", hold_then_start):
            in_background(pipeline)
        gate.set()
        stream.synchronize()

    ended, in_background, expected = [], Pipeline.continue_in_background, run("cpu")
    with mock.patch.object(Pipeline, "continue_in_background", held_up):
        assert_close(run(device.where), expected)
    assert ended == [True] * STEPS


def test_horovod_overlaps_a_model_with_several_streams(comm, device):
    def run(where):
        optimizer = hvd.DistributedOptimizer(sgd(model := Towers(where)))
        return train(comm, model, optimizer)

    def compare(span, snapshot):
        unchanged.append(same_bits(span, snapshot))
        return unchanged[-1]

    hvd.init()
    unchanged, same_bits = [], overlap._same_bits
    with mock.patch.object(overlap, "_same_bits", compare):
        assert_close(run(device.where), run("cpu"))
    assert unchanged and all(unchanged)


def start_plain(x):
    return dist.all_reduce(x, async_op=True).wait


def start_strided(x):
    return mt.init().all_reduce(x.T, async_op=True).wait


def start_with_temporary(x):
    return dist.reduce_scatter(x, [x] * dist.get_world_size(), async_op=True).wait


def start_chained(x):
    future = dist.all_reduce(total := -x, async_op=True).get_future()
    return future.then(lambda _: (torch.neg(total, out=x), threading.RLock())).wait  # no pickle


def start_horovod(x):
    hvd.init()
    handle = hvd.allreduce_async_(x, op=hvd.Sum)
    return lambda: hvd.synchronize(handle)


@needs_group
@pytest.mark.parametrize(
    "start", [start_plain, start_strided, start_with_temporary, start_chained, start_horovod]
)
def test_every_stream_that_waits_gets_the_result(comm, device, start):
    seen, values = [], range(1, 13)
    for value in values:
        x = device.on(torch.zeros(2, 2)) + value
        wait = start(x)
        with torch.cuda.stream(torch.cuda.Stream()):
            wait()
        if value % 2:  # reuse the memory of temporary tensors
            device.read(torch.stack([x.new_zeros(4) for _ in range(4)]))
        with torch.cuda.stream(torch.cuda.Stream()):
            wait()
            seen.append(device.read(x).mean().item())
        torch.cuda.synchronize()
    assert seen == [comm.size * value for value in values]


@needs_group
def test_the_error_of_a_callback_reaches_the_program(device):
    future = dist.all_reduce(device.on(torch.ones(1)), async_op=True).get_future()
    with pytest.raises(ZeroDivisionError):
        future.then(lambda _: 1 / 0).wait()
