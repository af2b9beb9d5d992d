"""A Horovod program in two phases. Rank 1 is killed once in each, if it is given a folder for that.

The first phase has dropout. The second has one global batch size for any number of ranks.
"""

import os
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import mpitrain.horovod as hvd

EPOCHS, BATCH = 2, 12
hvd.init()
torch.manual_seed(0)
data = torch.randn(4 * BATCH, 4, dtype=torch.float64)
layers = {name: torch.nn.Linear(4, 4).double() for name in "abc"}
# Each rank and attempt has another order, as with a set of names.
turn = (hvd.rank() + int(os.environ.get("MPITRAIN_RESTART_COUNT", 0))) % 3
model = torch.nn.ModuleDict([*layers.items()][turn:] + [*layers.items()][:turn])
sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters())
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.7)
sampler = hvd.elastic.ElasticSampler(data)
torch.manual_seed(hvd.rank())


@hvd.elastic.run
def train(state, last_epoch, dropout):
    while state.epoch < last_epoch:
        for index, x in enumerate(DataLoader(data, BATCH // hvd.size(), sampler=sampler)):
            optimizer.zero_grad()
            hidden = torch.dropout(model["a"](x).tanh(), dropout, True)
            (model["b"](hidden) + model["c"](x) - x.roll(1, 1)).square().mean().backward()
            optimizer.step()
            scheduler.step()
            sampler.record_batch(index, len(x))
            state.steps.append(state.epoch)
            kill_once(len(state.steps))
            if len(state.steps) % 2:
                state.commit()
        state.epoch += 1
        sampler.set_epoch(state.epoch)
    state.commit()
    return len(state.steps)


def kill_once(step):
    mark = Path(sys.argv[1], f"killed at {step}")
    if hvd.rank() == 1 and str(step) in sys.argv[2:] and not mark.exists():
        mark.touch()
        os.kill(os.getpid(), 9)


state = hvd.elastic.TorchState(
    model, optimizer, scheduler=scheduler, sampler=sampler, epoch=0, steps=[]
)
state.register_reset_callbacks(
    [lambda: hvd.rank() or print(f"from {len(state.steps)} on {hvd.size()}")]
)
results = {}
for phase, dropout in enumerate([0.5, 0.0], 1):
    steps = train(state, phase * EPOCHS, dropout)
    results[steps] = {name: x.clone() for name, x in model.state_dict().items()}
if hvd.rank() == 0:
    torch.save(results, Path(sys.argv[1], "weights.pt"))
