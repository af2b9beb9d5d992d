"""`mpitrain bench run`: the time that `mt.Run` adds to a short step."""

import argparse
import contextlib
import io
import shlex
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import mpitrain
from mpitrain.cli.bench.provenance import provenance
from mpitrain.cli.common.args import Parser, add_options
from mpitrain.cli.common.format import format_table
from mpitrain.cli.common.statistics import interval, median, ratios
from mpitrain.config import check_names
from mpitrain.errors import UsageError

ENTRIES = "optimizer", "ddp", "fsdp"
WARM_UP = 24  # steps of each turn, in which a Run finds how often to poll
DESCRIPTION = """Train a perceptron with AdamW, in turns in a plain loop over a DataLoader with
torch's DistributedSampler, and in the loop of mt.Run, which also logs the loss. Saves are not
timed."""
OPTIONS = {
    "--entries LIST": "what averages the gradients: DistributedOptimizer, DDP or FSDP2",
    "--layers N": "hidden layers of the model",
    "--width N": "width of the model",
    "--batch N": "batch size per rank",
    "--steps N": "timed steps per turn",
    "--rounds N": "turns of each loop",
}
SIZES = {"layers": 2, "width": 128, "batch": 32, "steps": 250, "rounds": 60}


def check(argv: list[str]) -> argparse.Namespace:
    parser = Parser(prog="mpitrain bench run", description=DESCRIPTION)
    add_options(parser, OPTIONS, entries="optimizer,ddp", **SIZES)
    args = parser.parse(argv[1:])
    args.entries = args.entries.split(",")
    check_names(args.entries, ENTRIES, what="entry")
    for name in SIZES:
        if getattr(args, name) < 1:
            raise UsageError(f"--{name} {getattr(args, name)}: give at least 1")
    return args


def main(argv: list[str]) -> int:
    """Measure each entry point; rank 0 reports. All ranks must call it."""
    args = check(argv)
    comm = mpitrain.init()
    measured = provenance(comm, ["mpitrain", "bench", *map(shlex.quote, argv)])
    rows: list[tuple[str, ...]] = [("", "plain ms", "Run ms", "more %", "95 % interval")]
    for entry in args.entries:
        directory = comm.broadcast_object(comm.rank or tempfile.mkdtemp(prefix="run-", dir="."))
        try:
            with contextlib.redirect_stdout(io.StringIO()):  # the progress lines
                plain, ours = _in_turns(comm, entry, directory, args)
        finally:
            if comm.rank == 0:
                shutil.rmtree(directory)
        more = [100 * (ratio - 1) for ratio in ratios(ours, plain)]
        times = (f"{1e3 * median(seconds):.3f}" for seconds in (plain, ours))
        rows.append(
            (entry, *times, f"{median(more):.1f}", "{:.1f} to {:.1f}".format(*interval(more)))
        )
    if comm.rank == 0:
        print(f"{measured['when']}: {measured['how']}\non {measured['where']}")
        print(format_table(rows))
    return 0


def _in_turns(
    comm: Any, entry: str, directory: str, args: argparse.Namespace
) -> tuple[list[float], list[float]]:
    """Return the slowest rank's seconds per step in each turn, plain and with a Run."""
    torch.manual_seed(0)
    global_batch = args.batch * comm.size
    inputs = torch.randn((WARM_UP + args.steps + 1) * global_batch, args.width)
    dataset = TensorDataset(inputs, inputs[:, :1].sin())
    model, optimizer = _distribute(comm, entry, _make_model(args).to(comm.device))
    sampler: Any = DistributedSampler(dataset, comm.size, comm.rank)
    loader = DataLoader(dataset, args.batch, sampler=sampler)
    run = mpitrain.Run(directory, model=model, optimizer=optimizer)

    def time_steps(batches: Iterable[Any], log: Callable[..., None] | None) -> float:
        for number, (x, y) in enumerate(batches):
            if number == WARM_UP:
                began = _now(comm.device)
            elif number == WARM_UP + args.steps:
                seconds = _now(comm.device) - began
            loss = torch.nn.functional.mse_loss(model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            if log:
                log(loss=loss)
        return seconds / args.steps

    times = torch.zeros(2, args.rounds, dtype=torch.float64, device="cpu")
    for turn in range(args.rounds):
        for uses_run in (turn % 2, 1 - turn % 2):
            if not uses_run:
                sampler.set_epoch(turn)
                moved = ([x.to(comm.device, non_blocking=True) for x in pair] for pair in loader)
                times[0, turn] = time_steps(loader if comm.device.type == "cpu" else moved, None)
                continue
            for _ in run.epochs(turn + 1):
                times[1, turn] = time_steps(run.batches(dataset, global_batch), run.log)
    plain, ours = comm.all_reduce(times, "max").tolist()
    return plain, ours


def _make_model(args: argparse.Namespace) -> Module:
    layers: list[Module] = []
    for _ in range(args.layers):
        layers += torch.nn.Linear(args.width, args.width), torch.nn.Tanh()
    return torch.nn.Sequential(*layers, torch.nn.Linear(args.width, 1))


def _distribute(comm: Any, entry: str, model: Any) -> tuple[Any, Any]:
    if entry != "optimizer" and not dist.is_initialized():
        dist.init_process_group("nccl" if comm.device.type == "cuda" else "mpitrain")
    if entry == "ddp":
        model = DistributedDataParallel(model)
    elif entry == "fsdp":
        fully_shard(model, mesh=dist.device_mesh.init_device_mesh(comm.device.type, (comm.size,)))
    adamw = torch.optim.AdamW(model.parameters())
    return model, mpitrain.DistributedOptimizer(adamw, model) if entry == "optimizer" else adamw


def _now(device: torch.device) -> float:
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter()
