"""The optimizers that a method of `mpitrain compare` can name, as in sgd(momentum=0.9)+int8."""

from collections.abc import Callable, Collection
from functools import partial
from typing import NamedTuple

import torch

from mpitrain.optim.lamb import LAMB
from mpitrain.optim.lars import LARS
from mpitrain.optim.lion import Lion, Signum

MakeOptimizer = Callable[..., torch.optim.Optimizer]  # takes the parameters, `lr` and options


class OptimizerSpec(NamedTuple):
    make: MakeOptimizer
    rate: float | None  # the usual peak learning rate, or None for the task's; --tune starts here
    default_for: tuple[str, ...] = ()  # the synchronizers and compressors that need this optimizer


DEFAULT = "adamw"
TABLE = {
    "adamw": OptimizerSpec(
        partial(torch.optim.AdamW, betas=(0.9, 0.95), weight_decay=0.1), None, ("one_bit_adam",)
    ),
    "sgd": OptimizerSpec(torch.optim.SGD, 0.1),
    # min_rms, because the text model has matrices that start at zero
    "lars": OptimizerSpec(partial(LARS, trust_coefficient=0.02, min_rms=0.1), 0.1),
    "lamb": OptimizerSpec(partial(LAMB, betas=(0.9, 0.95), weight_decay=0.1, min_rms=0.1), 0.01),
    "lion": OptimizerSpec(
        partial(Lion, betas=(0.8, 0.9), weight_decay=0.3), 0.002, ("majority_vote",)
    ),
    "signum": OptimizerSpec(partial(Signum, weight_decay=0.3), 0.002),
}


def needed_by(parts: Collection[str]) -> str | None:
    """Return the name of the optimizer that a method with these parts needs, if any."""
    return next((name for name, row in TABLE.items() if set(row.default_for) & set(parts)), None)
