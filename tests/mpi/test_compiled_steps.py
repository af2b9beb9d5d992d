"""Compiled functions that call backward() and step(), against the same run without a compiler."""

import gc
import warnings
from functools import partial

import pytest
import torch
import torch.distributed as dist
from pages import apply_diff, blocks
from torch import nn
from torch._dynamo.backends.debugging import aot_eager
from torch._dynamo.convert_frame import input_codes
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

import mpitrain as mt
import mpitrain.horovod as hvd
from mpitrain.errors import UsageError
from mpitrain.utils.user_code import PACKAGE

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.long]
STEPS = 6  # into the second round of local steps
ROUNDING = 1e-7  # of the float32 rate, over all steps
METHODS = {
    "dense": {"synchronizer": "bsp"},
    "int8": {"synchronizer": "bsp", "compressor": "int8"},
    "top_k": {"synchronizer": "bsp", "compressor": "top_k"},
    "lean_diloco": {"synchronizer": "lean_diloco"},
    "priority": {"schedule": "priority"},
}


@pytest.fixture(scope="module", autouse=True)
def process_group(comm):
    dist.init_process_group("mpitrain")
    hvd.init()
    torch.set_default_dtype(torch.float64)  # in float32, a compiled Adam rounds to other signs
    yield
    torch.set_default_dtype(torch.float32)
    torch.compiler.reset()
    dist.destroy_process_group()


@pytest.fixture(autouse=True)
def no_garbage_collection():
    """It would run other tests' finalizers within a compiled function, where dynamo sees them."""
    gc.disable()
    yield
    gc.enable()


class Run:
    def __init__(self, entry, method, batch_norm=False):
        torch.manual_seed(0)
        layers = nn.Linear(64, 80), nn.BatchNorm1d(80) if batch_norm else nn.Tanh()
        self.model = mt.SyncBatchNorm.convert(nn.Sequential(*layers, nn.Linear(80, 64)))
        if entry == "fsdp":
            shape, names = (dist.get_world_size(), 1), ("replicate", "shard")
            fully_shard(self.model, mesh=dist.init_device_mesh("cpu", shape, mesh_dim_names=names))
        elif entry == "ddp":
            self.model = DistributedDataParallel(self.model)
        rate = torch.tensor(0.01, dtype=torch.float32)
        optimizer = torch.optim.AdamW(self.model.parameters(), rate, eps=1e-4)
        if entry == "loop":
            optimizer = mt.DistributedOptimizer(optimizer, self.model, **METHODS[method])
            self.close = optimizer.close
        elif entry == "horovod":
            optimizer = hvd.DistributedOptimizer(optimizer)
            self.close = lambda: None
        else:
            self.close = mt.register_synchronizer(self.model, optimizer, **METHODS[method]).close
        self.optimizer = optimizer
        self.scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=STEPS)

    def backward(self, x):
        self.optimizer.zero_grad()
        loss = (self.model(x) - x).square().mean()
        loss.backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.1)
        return loss

    def whole_step(self, x):
        self.backward(x)
        self.optimizer.step()
        self.scheduler.step()

    def step_with_closure(self, x):
        self.optimizer.step(closure=partial(self.backward, x))
        self.scheduler.step()

    def train(self, step):
        """Call step(batch) for each batch, and return the weights."""
        generator = torch.Generator().manual_seed(dist.get_rank())
        for x in torch.randn(STEPS, 8, 64, generator=generator):
            step(x)
        self.close()
        return [x.to_local() if hasattr(x, "to_local") else x for x in self.model.parameters()]


class Compiler:
    """Records each graph's code, and counts the calls of graphs that hold Adam's update."""

    def __init__(self, backend=lambda graph, inputs: graph.forward):
        torch.compiler.reset()
        self.backend, self.graphs, self.updates = backend, [], 0

    def __call__(self, function):
        return torch.compile(function, backend=self.compile_graph)

    def compile_graph(self, graph, inputs):
        self.graphs.append(graph.code)
        compiled = self.backend(graph, inputs)

        def call(*args):
            self.updates += "lerp" in graph.code
            return compiled(*args)

        return call

    def count(self, operator):
        return sum(operator in code for code in self.graphs)


def traced_files():
    """Return the files of mpitrain with a function, other than a getter, that dynamo has seen."""
    codes = filter(None, (reference() for reference in input_codes.seen))
    files = {code.co_filename for code in codes if code.co_name not in ("<lambda>", "__getattr__")}
    return {file.removeprefix(PACKAGE) for file in files if file.startswith(PACKAGE)}


def compare(start, function):
    """Check that compiling `function` changes nothing, and return the compiler."""
    plain, run, compiler = start(), start(), Compiler()
    compiled, graphs = compiler(partial(function, run)), []

    def step(x):
        compiled(x)
        graphs.append(len(compiler.graphs))

    with warnings.catch_warnings():
        warnings.filterwarnings("error", "Dynamo")
        weights = run.train(step)
    assert_close(weights, plain.train(partial(function, plain)), rtol=0, atol=ROUNDING)
    assert 0 < graphs[2] == graphs[-1]
    return compiler


@pytest.mark.parametrize(
    "entry, method, function",
    [
        ("loop", "int8", Run.whole_step),
        ("loop", "lean_diloco", Run.step_with_closure),
        ("ddp", "top_k", Run.whole_step),
        ("fsdp", "lean_diloco", Run.whole_step),
        ("horovod", "dense", Run.step_with_closure),
    ],
)
def test_the_users_code_is_compiled_once_and_ours_never(entry, method, function):
    compiler = compare(partial(Run, entry, method), function)
    assert (compiler.count("lerp"), compiler.updates) == (1, STEPS)
    assert compiler.count("square") == 1
    assert not traced_files()


@pytest.mark.parametrize("entry, method", [("loop", "dense"), ("ddp", "lean_diloco")])
def test_the_optimizers_step_may_be_compiled_alone(entry, method):
    plain, run, compiler = Run(entry, method), Run(entry, method), Compiler(aot_eager)
    update = compiler(run.optimizer.step)

    def step(x):
        run.backward(x)
        update()
        run.scheduler.step()

    assert_close(run.train(step), plain.train(plain.whole_step), rtol=0, atol=ROUNDING)
    assert compiler.updates == STEPS
    assert len(compiler.graphs) <= 2  # torch starts over once, to specialize float64 scalars


def run_example(source, monkeypatch):
    """Run a program of compile.md for STEPS steps; return its weights and the compiler."""
    compiler, names = Compiler(), {}
    with monkeypatch.context() as patch:
        patch.setattr(torch, "compile", partial(torch.compile, backend=compiler.compile_graph))
        exec(source.replace("range(40)", f"range({STEPS})"), names)
    names["optimizer"].close()
    return list(names["model"].parameters()), compiler


def test_the_manuals_examples_compile_once_and_keep_the_result(monkeypatch):
    """test_manual_ddp.py compares the uncompiled program with plain torch."""
    whole = blocks("compile.md", "python")[0].text
    whole = whole.replace("(adamw, model)", '(adamw, model, synchronizer="lean_diloco")')
    expected, _ = run_example(whole.replace("@torch.compile\n", ""), monkeypatch)

    weights, compiler = run_example(whole, monkeypatch)
    assert_close(weights, expected, rtol=0, atol=ROUNDING)
    assert (compiler.count("lerp"), compiler.updates) == (1, STEPS)

    by_block = apply_diff(whole, blocks("compile.md", "diff")[0].text)
    _, compiler = run_example(by_block, monkeypatch)
    assert compiler.count("linear") == 2


def test_gradients_in_flight_can_be_clipped():
    compare(partial(Run, "loop", "priority"), Run.whole_step)
    assert not traced_files()


def test_a_compiled_function_may_call_collectives(comm):
    def step(run, x):
        scale = comm.all_reduce(x.abs().mean(), "mean") + hvd.allreduce(x.max())
        comm.all_reduce(x, async_op=True).wait()
        run.whole_step(x / scale)

    compare(partial(Run, "loop", "dense", batch_norm=True), step)
    assert traced_files() <= {"/batch_norm.py", "/horovod/mpi_ops.py"}


@pytest.mark.parametrize("entry", ["loop", "fsdp"])
def test_compiled_autograd_is_refused_where_backward_averages(entry):
    run = Run(entry, "int8")
    loss = run.model(torch.ones(64)).sum()
    with torch._dynamo.config.patch(compiled_autograd=True):
        backward = Compiler()(lambda: loss.backward())
        with pytest.raises(UsageError, match="compiled_autograd off"):
            backward()
