"""Checks `lean_diloco` and `one_bit_diloco` against a recurrence of plain numbers.

In a real model one rounding flips a sign, and the run then leaves any reference. Here a rank's
gradient is a fixed pattern times a number, and each block of the pattern has a single magnitude.
So `int1` only multiplies by its gain, and every weight stays the pattern times one number.

That number depends on which rank or node owns the block, for the owner adds its delta unrounded.
The check does not know the layout: each weight must match the result for one of the owners.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from mpitrain.cli.doctor import training_loops
from mpitrain.comm.process_group import comm_of

ROWS, BLOCK = 67, 256  # a row is one block of int1; the ranks' chunks are uneven
EVERY, SAVE_STEP, LAST_STEP = 4, 8, 16
LR, MOMENTUM = 0.5, 0.5
INNER_MOMENTUM, GAIN = 0.1, 1.25
# A scale is truncated to bfloat16, by less than 2^-7, on the way to the owner and on the way back.
# The residual makes up for most of that, which leaves room for lean_diloco's state in 8 bits.
LIMIT = 2 * 2**-7


class Recipe(NamedTuple):
    """A method as it is documented, and not imported from the code under test."""

    momentum: float
    delta_weight: float  # in the outer step
    velocity_weight: float
    residual_decay: float


RECIPES = {
    "lean_diloco": Recipe(momentum=0.8, delta_weight=1.5, velocity_weight=0.7, residual_decay=0.9),
    "one_bit_diloco": Recipe(0.75, delta_weight=1, velocity_weight=0.75, residual_decay=0.85),
}


def pattern() -> Tensor:
    generator = torch.Generator().manual_seed(0)
    signs = torch.randn(ROWS, BLOCK, generator=generator).sign()
    return signs * (0.1 + torch.rand(ROWS, 1, generator=generator))


def slope_of(batch: Tensor) -> Tensor:
    """Return the factor of a rank's gradient. It is positive, so that no errors are amplified."""
    return 0.1 + batch[0, 0].square()


class PatternModel(nn.Module):
    def __init__(self, seed: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.full((ROWS, BLOCK), float(seed)))

    def forward(self, batch: Tensor) -> dict[str, Tensor]:
        return {"loss": -slope_of(batch) * (self.weight * pattern().to(batch.device)).sum()}

    def configure_optimizers(self) -> torch.optim.SGD:
        return torch.optim.SGD(self.parameters(), lr=LR, momentum=MOMENTUM)


class Sender(NamedTuple):
    """A rank, or a node whose ranks average exactly before they compress."""

    slope: float  # the mean of its ranks'
    ranks: int


def reference(
    senders: Counter[Sender], owner: Sender, momentum_owner: Sender, steps: int, method: str
) -> float:
    """Return the factor of the pattern after `steps` steps, in a block that `owner` owns.

    A save of `lean_diloco` keeps the optimizer's momentum of `momentum_owner`.
    """
    recipe, others = RECIPES[method], senders - Counter([owner])
    kinds, counts = [owner, *others], torch.tensor([1, *others.values()], dtype=torch.float64)
    slopes, ranks = torch.tensor(kinds, dtype=torch.float64).T
    shares = ranks / (counts @ ranks)  # of one sender in the mean
    lr = LR * (1 - INNER_MOMENTUM) / (1 - MOMENTUM) * (1 - recipe.momentum)
    inner, delta, residual = torch.zeros(3, len(kinds), dtype=torch.float64)
    weight = velocity = 0.0
    for step in range(1, steps + 1):
        inner = INNER_MOMENTUM * inner + slopes
        delta = delta + lr * inner
        if step % EVERY == 0:
            values = shares * delta + recipe.residual_decay * residual
            sent = torch.cat([values[:1], GAIN * values[1:]])
            mean = float(counts @ sent)
            delta, residual = torch.zeros_like(delta), values - sent
            residual[0] = mean - GAIN * mean
            velocity = recipe.momentum * velocity + GAIN * mean
            weight += recipe.delta_weight * GAIN * mean + recipe.velocity_weight * velocity
        if step == SAVE_STEP and method == "lean_diloco":
            inner, residual = inner[kinds.index(momentum_owner)], torch.zeros_like(residual)
        elif step == SAVE_STEP:  # a save averages both
            inner, residual = counts @ (shares * inner), shares * (counts @ residual)
    return weight


def possible_results(nodes: Sequence[int], steps: int, method: str) -> Tensor:
    """Return `reference` for each owner, with ranks as senders and with nodes as senders."""
    batches = map(training_loops.batch_of, range(training_loops.BATCHES))
    slopes = [float(slope_of(batch)) for batch in batches]
    by_rank = [[slopes[rank % len(slopes)]] for rank in range(len(nodes))]
    by_node: dict[int, list[float]] = {}
    for node, own in zip(nodes, by_rank, strict=True):
        by_node.setdefault(node, []).extend(own)
    results = []
    for groups in (by_rank, by_node.values()) if len(by_node) > 1 else (by_rank,):
        senders = Counter(Sender(sum(group) / len(group), len(group)) for group in groups)
        pairs = product(senders, repeat=2)
        results += [reference(senders, owner, other, steps, method) for owner, other in pairs]
    return torch.tensor(results, dtype=torch.float64)


def check(comm: Any, loop: str, method: str, folder: Path) -> tuple[str, str]:
    """Train, save, and resume in a model of another seed; return verdict and reason. Collective."""
    if comm.size == 1:
        return "SKIP", "one rank sends nothing"
    nodes = comm.nodes if loop == "own loop" else comm_of().nodes
    for seed, steps, fault in (0, SAVE_STEP, "wrong rounds"), (1, LAST_STEP, "wrong resume"):
        model = PatternModel(seed).to(comm.device)
        stage = training_loops.Stage(comm, {"synchronizer": method}, folder, steps)
        training_loops.LOOPS[loop](stage, model)
        weight = model.weight.detach().cpu()
        if rank := training_loops.first_differing_rank(comm, [weight]):
            return "FAIL", f"{fault}: the weights of ranks 0 and {rank} differ"
        ratios = (weight / pattern())[..., None] / possible_results(nodes, steps, method)
        error = comm.broadcast_object(float((ratios - 1).abs().amin(-1).max()))
        found = f"{error:.1e} from the recipe's formula"
        if not error <= LIMIT:
            return "FAIL", f"{fault}: a weight is {found}; the limit is {LIMIT:.2g}"
    return "PASS", f"{found} after a save and resume; ranks are equal"
