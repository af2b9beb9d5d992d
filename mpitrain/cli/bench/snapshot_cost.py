"""The program of the ranks that time the example job's steps with and without snapshots.

Blocks that begin with a snapshot alternate with blocks that do not. Their difference includes what
a snapshot does to the following steps, through caches or background threads. Blocks are short,
because the noise of a block grows with its length and the cost of a snapshot does not.
"""

import importlib
import json
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import mpitrain as mt
from mpitrain.utils import resources

WARM_UP_STEPS = 30  # the optimizer tunes its buckets
WARM_UP_PAIRS = 4  # until a snapshot replaces an older one


def main(folder: Path, pairs: int, block: int) -> None:
    """Write the slowest rank's seconds to `folder`/seconds.json. All ranks must call it."""
    sys.path.insert(0, str(resources.example_folder()))
    example = importlib.import_module("train_text")
    args = example.options([])
    text = example.language_reference()
    comm = mt.init()
    train, _ = example.split(text, args.context, args.batch * comm.size)
    model, optimizer, scheduler = example.learner(args, comm.device)
    sampler = mt.Sampler(len(train), args.batch, seed=args.seed)
    loader = DataLoader(train, batch_sampler=sampler)
    batches = (batch for _ in sampler.epochs() for _, batch in sampler.batches(loader))
    state = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "data": sampler}
    state["extra"] = {"text": example.digest(text)}
    step = 0

    def train_for(count: int) -> None:
        nonlocal step
        for _ in range(count):
            step += 1
            example.train_step(model, optimizer, scheduler, *next(batches))

    train_for(WARM_UP_STEPS)
    names = ("with", "without", "call")
    seconds = torch.zeros(len(names), WARM_UP_PAIRS + pairs, dtype=torch.float64)
    with mt.Checkpoints(folder / "checkpoints", local=folder) as checkpoints:
        for pair in range(WARM_UP_PAIRS + pairs):
            for row in ((0, 1), (1, 0))[pair % 2]:
                comm.barrier()
                begin = time.perf_counter()
                if row == 0:
                    checkpoints.snapshot(step, **state)
                    seconds[2, pair] = time.perf_counter() - begin
                train_for(block)
                seconds[row, pair] = time.perf_counter() - begin
    comm.all_reduce(seconds, "max")
    if comm.rank == 0:
        samples = dict(zip(names, seconds[:, WARM_UP_PAIRS:].tolist(), strict=True))
        (folder / "seconds.json").write_text(json.dumps(samples))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
