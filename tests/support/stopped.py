"""Programs that are stopped at a save, and started again: what both halves did."""

from dataclasses import dataclass

import torch
from torch.utils.data import DataLoader

from mpitrain.data import Sampler

EPOCHS, BATCHES = 3, 4
STEPS = EPOCHS * BATCHES


@dataclass
class Place:
    rank: int = 0
    size: int = 1


class Run:
    """One start of a program: what it did, and what it saved."""

    def __init__(self, saved, stop, **workers):
        self.did = []
        self.step, self.stop, self.saved = 0, stop, None
        optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1.0)
        self.optimizer = optimizer
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda epoch: 1 / (1 + epoch))
        self.samplers = [Sampler(2 * BATCHES + 1, 2, seed=seed, comm=Place()) for seed in (0, 1)]
        self.loaders = [
            DataLoader(range(2 * BATCHES + 1), batch_sampler=sampler, **workers)
            for sampler in self.samplers
        ]
        self.samplers[0].follow_scheduler(self.scheduler)  # as Checkpoints.load does for `data`
        if saved:
            self.step = saved["step"]
            self.scheduler.load_state_dict(saved["scheduler"])
            for sampler, state in zip(self.samplers, saved["data"], strict=True):
                sampler.load_state_dict(state)

    @property
    def epochs(self):
        return range(self.samplers[0].epoch, EPOCHS)

    def learn(self, *batches):
        """Make a step; return whether the program is to stop after it."""
        self.optimizer.step()
        self.step += 1
        self.did.append((self.step, self.scheduler.get_last_lr(), [b.tolist() for b in batches]))
        return self.step == self.stop

    def finish(self, epoch):
        """Do what follows the inner loop."""
        self.did.append(f"validated after epoch {epoch}")
        self.scheduler.step()

    def save(self):
        self.saved = {
            "step": self.step,
            "scheduler": self.scheduler.state_dict(),
            "data": [sampler.state_dict() for sampler in self.samplers],
        }


def of_the_readme(run):
    for epoch in run.epochs:
        for x in run.loaders[0]:
            if run.learn(x):
                return run.save()
        run.finish(epoch)
    run.save()


def done(program, saved=None, stop=None, **workers):
    """Run `program`; return the Run."""
    run = Run(saved, stop, **workers)
    try:
        program(run)
    except SystemExit:
        pass
    for loader in run.loaders:
        if loader._iterator:  # the garbage collector would wait 5 s for each persistent worker
            loader._iterator._shutdown_workers()
    return run


def steps(run):
    """Return what was learnt, at which rate."""
    return [one for one in run.did if isinstance(one, tuple)]
