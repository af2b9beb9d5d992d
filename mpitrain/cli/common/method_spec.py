"""Parses methods as users type them: int8, local_sgd(every=16), local_sgd+int8."""

import ast
from collections.abc import Iterable
from typing import Any

from mpitrain import compressors, synchronizers
from mpitrain.cli.common import optimizers
from mpitrain.config import nearest
from mpitrain.errors import UsageError

DENSE = "dense"  # uncompressed gradients in every step: the baseline
Options = dict[str, Any]  # the compressor and synchronizer arguments of DistributedOptimizer


def known() -> list[str]:
    """Return the names of all methods, dense first."""
    return [DENSE, *compressors.TABLE, *(name for name, cls in synchronizers.TABLE.items() if cls)]


def lookup(name: str) -> tuple[str, Any]:
    """Return the DistributedOptimizer argument that takes the method `name`, and its class."""
    if name in compressors.TABLE:
        return "compressor", compressors.TABLE[name]
    return "synchronizer", synchronizers.TABLE[name]


def options(method: str, other_names: Iterable[str] = ()) -> Options:
    """Return the DistributedOptimizer arguments for `method`, or raise UsageError.

    The error for an unknown name also considers `other_names`, which the caller handles itself.
    """
    result: Options = {}
    for name, part in zip(part_names(method), method.split("+"), strict=True):
        if name in optimizers.TABLE:
            raise UsageError(
                f"method {method!r}: {name} is an optimizer, which only mpitrain compare takes; "
                "give a compressor or a synchronizer"
            )
        if name not in known():
            raise UsageError(f"method {part!r}: {nearest(name, [*known(), *other_names])}")
        if name == DENSE:
            continue
        option, cls = lookup(name)
        if option in result:
            raise UsageError(f"method {method!r} has two {option}s; give one")
        args, kwargs = arguments(part)
        try:
            result[option] = cls(*args, **kwargs)
        except TypeError as error:
            raise UsageError(f"method {part!r}: {error}") from None
    return result


def optimizer_class(method: str, default: optimizers.MakeOptimizer) -> optimizers.MakeOptimizer:
    """Return `default`, unless `method` needs a certain optimizer."""
    name = optimizers.needed_by(part_names(method))
    return optimizers.TABLE[name].make if name else default


def arguments(part: str) -> tuple[list[Any], dict[str, Any]]:
    """Return ([], {"every": 16}) for "local_sgd(every=16)"."""
    text = part.strip().partition("(")[2]
    try:
        call: Any = ast.parse(f"f({text or ')'}", mode="eval").body
        args = [ast.literal_eval(value) for value in call.args]
        return args, {keyword.arg: ast.literal_eval(keyword.value) for keyword in call.keywords}
    except SyntaxError, ValueError, AttributeError:
        raise UsageError(
            f"method {part!r}: write options like local_sgd(every=16) or gossip('ring')"
        ) from None


def part_names(method: str) -> list[str]:
    """Return ["local_sgd", "int8"] for "local_sgd(every=16)+int8"."""
    return [part.strip().partition("(")[0] for part in method.split("+")]


def split(text: str) -> list[str]:
    """Split a list of methods at the commas outside parentheses."""
    methods, depth = [""], 0
    for char in text:
        depth += (char == "(") - (char == ")")
        if char == "," and depth == 0:
            methods.append("")
        else:
            methods[-1] += char
    return [name.strip() for name in methods if name.strip()]
