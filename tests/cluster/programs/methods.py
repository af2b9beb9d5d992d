"""Seconds of a training step of methods, with the model and the batch of `mpitrain compare`.

    methods.py --methods 'dense,local_sgd(every=16)' --width 64 --batch 8 --rounds 3

The ways take turns, each with a model of its own: torch's DDP over gloo, the same without any
exchange, and each method. A turn has 20 steps, or as many as bring each way to the same place of
its rounds again. The last line is for the option --seconds of `mpitrain compare`; there DDP's time
stands for `dense`.
"""

import argparse
import os
import statistics
import time

os.environ["GLOO_SOCKET_IFNAME"] = "eth0"  # its guess by host name is wrong in a namespace

import torch  # noqa: E402

import mpitrain as mt  # noqa: E402
from mpitrain.cli.bench import peers  # noqa: E402
from mpitrain.cli.common import method_spec  # noqa: E402
from mpitrain.cli.compare.tasks import Text  # noqa: E402

STEPS = 20


def way(name, task, comm):
    """Return (step(number), steps of a round, steps of a turn) of one way."""
    model = task.model(0)
    adamw = torch.optim.AdamW(model.parameters(), lr=1e-4)
    whole, every = model, 1
    if name == "ddp":
        whole = torch.nn.parallel.DistributedDataParallel(Loss(model))
    elif name != "alone":
        options = method_spec.options(name)
        every = getattr(options.get("synchronizer"), "every", 1)
        adamw = mt.DistributedOptimizer(adamw, model, comm, **options)

    def step(number):
        adamw.zero_grad()
        loss = (
            whole(*task.samples(0, number, comm.rank))
            if name == "ddp"
            else task.loss(model, 0, number, comm.rank)
        )
        loss.backward()
        adamw.step()

    return step, every, -(-STEPS // every) * every


class Loss(torch.nn.Module):
    """The model as DDP needs it: its forward is the loss."""

    def __init__(self, model):
        super().__init__()
        self.model = model

    def forward(self, *samples):
        return self.model.loss(*samples)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--methods", default="dense")
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--batch", type=int, default=8)
    parser.add_argument("--context", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=3)
    chosen = parser.parse_args()
    torch.set_num_threads(1)
    comm = mt.init()
    task = Text(chosen.batch, comm.size, chosen.width, chosen.context)
    peers.gloo_group(comm)
    ways = {
        name: way(name, task, comm)
        for name in ("ddp", "alone", *method_spec.split(chosen.methods))
        if name != method_spec.DENSE
    }
    taken = {name: [] for name in ways}
    for turn in range(-1, chosen.rounds):  # the first sets up what is needed
        for name, (step, every, steps) in ways.items():
            steps = steps if turn >= 0 else max(2, every)
            comm.barrier()
            begun = time.perf_counter()
            for number in range(steps):
                step(number)
            seconds = comm.all_reduce(torch.tensor([time.perf_counter() - begun]), "max").item()
            if turn >= 0:
                taken[name].append(seconds / steps)
    if comm.rank == 0:
        print(f"{'way':<36} {'ms a step':>10}  least .. most of {chosen.rounds} turns")
        for name, seconds in taken.items():
            print(
                f"{name:<36} {1e3 * statistics.median(seconds):10.1f}  "
                f"{1e3 * min(seconds):.1f} .. {1e3 * max(seconds):.1f}"
            )
        print(
            "--seconds",
            ",".join(
                f"{statistics.median(seconds):.4g}"
                for name, seconds in taken.items()
                if name != "alone"
            ),
        )
    peers.end(comm)
    mt.shutdown()


if __name__ == "__main__":
    main()
