"""Resolves the `compressor` option and assigns a compressor to each parameter."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

from torch import Tensor

from mpitrain.compressors.cast import Auto
from mpitrain.compressors.protocol import Compressor, traits_of
from mpitrain.config import check_choice, nearest
from mpitrain.errors import UsageError
from mpitrain.utils.torch_compat import unwrapped_name

# Smaller tensors (biases, norm scales) are sent dense: they cost few bytes and affect accuracy.
SMALL = 256  # elements of a matrix
VECTOR = 65536  # elements of a vector


@dataclass(frozen=True)
class ByName:
    """Compressors by parameter name pattern, such as "embed.*". The first match applies."""

    rows: tuple[tuple[str, Compressor | None], ...]


def resolve_option(option: Any, table: Mapping[str, Any]) -> Compressor | ByName | None:
    """Return the `compressor` option with names replaced by objects, and a dict by `ByName`."""
    if option is None or isinstance(option, ByName):
        return option
    if isinstance(option, str):
        classes = {**table, "auto": Auto}
        return classes[check_choice("compressor", option, classes)]()
    if isinstance(option, Mapping):
        rows = [_resolve_row(pattern, value, table) for pattern, value in option.items()]
        return ByName(tuple(rows))
    if not _is_compressor(option):
        raise UsageError(
            f"compressor={option!r}: give one of {', '.join(table)}, or an object "
            "with options, such as mpitrain.TopK(0.05)"
        )
    return option


def _resolve_row(pattern: Any, value: Any, table: Mapping[str, Any]) -> tuple[str, Any]:
    """Check one entry of a dict of compressors, and return it as a row of `ByName`."""
    entry = f"compressor={{{pattern!r}: {value!r}}}"
    if value == "auto":
        raise UsageError(
            f"{entry}: 'auto' applies to all gradients; give compressor='auto', "
            "or 'bf16' for these parameters"
        )
    if not isinstance(pattern, str) or isinstance(value, Mapping):
        raise UsageError(f"{entry}: map names or patterns like 'embed.*' to compressors")
    return pattern, resolve_option(value, table)


def _is_compressor(option: Any) -> bool:
    """Return whether `option` is an instance with the members that `Compressor` requires."""
    if isinstance(option, type):
        return False
    return all(hasattr(option, name) for name in ("talk", "unit", "feedback"))


def list_compressors(option: Compressor | ByName | None) -> list[Compressor]:
    found = [value for _, value in option.rows] if isinstance(option, ByName) else [option]
    return [compressor for compressor in found if compressor is not None]


def assign_compressors(
    compressor: Compressor | ByName | None, params: Sequence[Tensor], names: Sequence[str] = ()
) -> dict[int, Compressor]:
    """Return the compressor of each parameter by index, omitting those that are sent dense.

    A parameter gets the compressor of the first pattern that matches its name. A small one gets
    that compressor's `small`, by default none. Only floating-point parameters are compressed.
    Without `names`, every name counts as "", and a pattern need not match any.
    """
    by_name = compressor if isinstance(compressor, ByName) else ByName((("*", compressor),))
    if names:
        _check_patterns(by_name, names)
    assigned = {}
    for index, param in enumerate(params):
        chosen = _first_match(by_name, names[index] if names else "")
        if _is_small(param):
            chosen = traits_of(chosen).small
        if chosen is not None and param.is_floating_point():
            assigned[index] = chosen
    return assigned


def _check_patterns(by_name: ByName, names: Sequence[str]) -> None:
    for pattern, _ in by_name.rows:
        if not any(_matches(name, pattern) for name in names):
            hint = nearest(pattern, names)
            raise UsageError(f"compressor={{{pattern!r}: ...}} matches no parameter; {hint}")


def _first_match(by_name: ByName, name: str) -> Compressor | None:
    for pattern, compressor in by_name.rows:
        if _matches(name, pattern):
            return compressor
    return None


def _is_small(param: Tensor) -> bool:
    return param.numel() < (SMALL if param.dim() > 1 else VECTOR)


def _matches(name: str, pattern: str) -> bool:
    return fnmatchcase(name, pattern) or fnmatchcase(unwrapped_name(name), pattern)


def dominant_compressor(
    assigned: Mapping[int, Compressor], params: Sequence[Tensor]
) -> Compressor | None:
    """Return the compressor that covers the most elements, or None if most are sent dense."""
    counts: Counter[Compressor | None] = Counter()
    for index, param in enumerate(params):
        counts[assigned.get(index)] += param.numel()
    return max(counts, key=counts.__getitem__, default=None)


def max_phases(compressors: Iterable[Compressor], size: int) -> int:
    """Return the number of collectives in the longest exchange on `size` ranks."""
    return max((traits_of(c).phases(size) for c in compressors), default=0)
