"""Parses the methods of `mpitrain compare`, which can also name an optimizer."""

from functools import partial
from math import inf
from typing import NamedTuple

import torch

from mpitrain.cli.common import method_spec, optimizers
from mpitrain.errors import UsageError
from mpitrain.optim.options import check_combination, describe_double_momentum


class Variant(NamedTuple):
    options: method_spec.Options
    make_optimizer: optimizers.MakeOptimizer
    usual_rate: float | None  # of the optimizer; None for the task's
    fixed_rate: float | None  # the optimizer's option `lr`, which --rate and --tune leave alone


def default_methods() -> list[str]:
    """Return every compressor, synchronizer and optimizer, and MATCHA; dense first."""
    return [
        *method_spec.known(),
        "gossip('matcha')",
        *(name for name in optimizers.TABLE if name != optimizers.DEFAULT),
    ]


def split_optimizer(method: str) -> tuple[str, str]:
    """Return the part of `method` that is its optimizer, and the rest.

    >>> split_optimizer("local_sgd+sgd(momentum=0.9)+int8"), split_optimizer("int8")
    (('sgd(momentum=0.9)', 'local_sgd+int8'), ('adamw', 'int8'))
    """
    names = method_spec.part_names(method)
    given = []
    rest = []
    for name, part in zip(names, method.split("+"), strict=True):
        if name in optimizers.TABLE:
            given.append(part)
        else:
            rest.append(part)
    if len(given) > 1:
        raise UsageError(f"method {method!r} has two optimizers; give one")
    default = optimizers.needed_by(names) or optimizers.DEFAULT
    return given[0] if given else default, "+".join(rest or [method_spec.DENSE])


def with_optimizer(method: str, optimizer: str | None) -> str:
    """Return `method` with `optimizer`, unless it names one or needs another."""
    if not optimizer:
        return method
    if split_optimizer(optimizer) != (optimizer, method_spec.DENSE):
        raise UsageError(
            f"--optimizer={optimizer!r}: give one of {', '.join(optimizers.TABLE)}, with options "
            "as in sgd(momentum=0.9)"
        )
    names = method_spec.part_names(method)
    (given,) = method_spec.part_names(optimizer)
    converts_settings = "lean_diloco" in names or "one_bit_diloco" in names
    if converts_settings and given not in ("adamw", "sgd"):  # it cannot convert others
        return method
    has_own = set(names) & set(optimizers.TABLE) or optimizers.needed_by(names) not in (None, given)
    return method if has_own else f"{method}+{optimizer}"


def parse_method(method: str) -> Variant:
    """Parse a method such as sgd(momentum=0.9)+int8, or raise UsageError."""
    part, rest = split_optimizer(method)
    options = method_spec.options(rest, other_names=optimizers.TABLE)
    entry = optimizers.TABLE[method_spec.part_names(part)[0]]
    args, kwargs = method_spec.arguments(part)
    if args:
        raise UsageError(f"method {part!r}: name the options, like sgd(momentum=0.9)")
    rate = kwargs.pop("lr", None)
    if rate is not None and not (isinstance(rate, int | float) and 0 < rate < inf):
        raise UsageError(f"method {part!r}: give a learning rate above 0, such as lr=0.004")
    make_optimizer = partial(entry.make, lr=1.0, **kwargs)  # every step sets the rate
    return Variant(options, make_optimizer, entry.rate, rate)


def check_method(name: str, method: Variant) -> str:
    """Raise UsageError if the optimizer or the combination is refused; return a warning or ""."""
    try:
        optimizer = method.make_optimizer([torch.nn.Parameter(torch.zeros(2, 2))])
    except (TypeError, ValueError, IndexError) as error:
        raise UsageError(f"method {name!r}: {error}") from None
    options = {"schedule": "at_end", "compressor": None, "synchronizer": None, **method.options}
    check_combination(options, optimizer)
    return describe_double_momentum(options, optimizer)
