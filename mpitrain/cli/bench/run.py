"""`mpitrain bench run`: the time that `mt.Run` adds to a short step."""

import argparse
import contextlib
import io
import shlex
import shutil
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from itertools import count, islice
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import mpitrain
from mpitrain.cli.bench import peers
from mpitrain.cli.bench.provenance import provenance
from mpitrain.cli.common.args import Parser, add_options
from mpitrain.cli.common.format import format_table
from mpitrain.cli.common.statistics import interval, median, ratios
from mpitrain.config import check_names
from mpitrain.errors import UsageError

ENTRIES = "optimizer", "ddp", "fsdp"
TURN = 10  # steps; short turns share the machine's changes of speed
EPOCH = 2000  # steps
DESCRIPTION = """Train a perceptron with AdamW, in turns in a plain loop over a DataLoader with
torch's DistributedSampler, and in the loop of mt.Run, which also logs the loss."""
OPTIONS = {
    "--entries LIST": "what averages the gradients: DistributedOptimizer, DDP or FSDP2",
    "--layers N": "hidden layers of the model",
    "--width N": "width of the model",
    "--batch N": "batch size per rank",
    "--steps N": "steps of each loop in a round",
    "--rounds N": "rounds, whose median is shown",
}
SIZES = {"layers": 1, "width": 64, "batch": 16, "steps": 500, "rounds": 30}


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
    peers.allow_nccl_groups(comm)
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
    """Return the slowest rank's seconds per step in each round, plain and with a Run."""
    torch.manual_seed(0)
    global_batch, turns = args.batch * comm.size, -(-args.steps // TURN)
    inputs = torch.randn(EPOCH * global_batch, args.width)
    dataset = TensorDataset(inputs, inputs[:, :1].sin())
    plain, ours = (_distribute(comm, entry, _make_model(args).to(comm.device)) for _ in range(2))
    run = mpitrain.Run(directory, model=ours[0], optimizer=ours[1], steps=1 << 60)
    loops = [
        partial(_train, *plain, _plain_batches(dataset, args.batch, comm), None),
        partial(_train, *ours, run.batches(dataset, global_batch), run.log),
    ]
    seconds = torch.zeros(2, 1 + args.rounds, dtype=torch.float64, device="cpu")
    with run:
        for turn in range((1 + args.rounds) * turns):  # the first round warms up
            for side in turn % 2, 1 - turn % 2:
                began = _now(comm.device)
                loops[side]()
                seconds[side, turn // turns] += (_now(comm.device) - began) / (turns * TURN)
    plain_seconds, our_seconds = comm.all_reduce(seconds, "max")[:, 1:].tolist()
    return plain_seconds, our_seconds


def _train(model: Module, optimizer: Any, batches: Iterator[Any], log: Any) -> None:
    for x, y in islice(batches, TURN):
        loss = torch.nn.functional.mse_loss(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if log:
            log(loss=loss)


def _plain_batches(dataset: TensorDataset, batch: int, comm: Any) -> Iterator[Any]:
    sampler: Any = DistributedSampler(dataset, comm.size, comm.rank)
    loader, device = DataLoader(dataset, batch, sampler=sampler), comm.device
    for epoch in count():
        sampler.set_epoch(epoch)
        if device.type == "cpu":
            yield from loader
        else:
            yield from ([x.to(device, non_blocking=True) for x in pair] for pair in loader)


def _make_model(args: argparse.Namespace) -> Module:
    torch.manual_seed(0)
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
