"""Train a linear layer on inputs that differ in scale, for the table in docs/compressors.md.

python -m tests.uneven_scales
"""

import torch
from torch.nn.functional import mse_loss

import mpitrain as mt
from mpitrain.comm.threaded import run

STEPS, RANKS = 600, 2
SCALES = {
    "All 1": torch.ones(32),
    "One is 3,000": torch.tensor([3e3] + [1.0] * 31),
    "One is 10,000": torch.tensor([1e4] + [1.0] * 31),
    "Half are 10,000": torch.tensor([1e4, 1.0] * 16),
    "Spread from 1 to 10,000": torch.logspace(0, 4, 32),
}


def loss_of(model, scales, count, seed):
    z = torch.randn(count, 32, generator=torch.Generator().manual_seed(seed))
    return mse_loss(model(z * scales), z[:, :16] + z[:, 16:])


def held_out_loss(scales, compressor):
    def program(comm):
        model = torch.nn.Linear(32, 16, bias=False)
        torch.nn.init.zeros_(model.weight)
        adam = torch.optim.Adam(model.parameters())
        optimizer = mt.DistributedOptimizer(adam, model, comm, compressor=compressor)
        for step in range(STEPS):
            optimizer.param_groups[0]["lr"] = 0.01 * (1 - step / STEPS) ** 2
            optimizer.zero_grad()
            loss_of(model, scales, 128, RANKS * step + comm.rank).backward()
            optimizer.step()
        return loss_of(model, scales, 2048, RANKS * STEPS).item()

    return run(RANKS, program)[0]


if __name__ == "__main__":
    torch.set_num_threads(1)
    print("| Scales of the inputs | Dense | `int8` | `int4` |\n| --- | ---: | ---: | ---: |")
    for name, scales in SCALES.items():
        losses = (held_out_loss(scales, compressor) for compressor in (None, "int8", "int4"))
        print(f"| {name} |", *(f"{loss:.3f} |" for loss in losses))
