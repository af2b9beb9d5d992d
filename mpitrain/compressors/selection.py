"""Chosen: which parameters are compressed, and by what."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

import torch

from mpitrain.compressors.cast import Auto
from mpitrain.compressors.protocol import Compressor
from mpitrain.config import check_choice, nearest
from mpitrain.errors import UsageError

SMALL = 256  # elements: a matrix of fewer travels dense,
VECTOR = 65536  # and so does a vector of fewer: a bias, or the scale of a norm


@dataclass(frozen=True)
class ByName:
    """Compressors by patterns of names, such as "embed.*"; the first that matches counts."""

    rows: tuple[tuple[str, Compressor | None], ...]


def resolve_option(option: Any, table: Mapping[str, Any]) -> Compressor | ByName | None:
    """Return what `option` stands for, see `made`. Raises UsageError."""
    if option is None or isinstance(option, ByName):
        return option
    if isinstance(option, str):
        kinds: Mapping[str, Any] = {**table, "auto": Auto}
        kind: Compressor = kinds[check_choice("compressor", option, kinds)]()
        return kind
    if isinstance(option, Mapping):
        rows = []
        for pattern, value in option.items():
            if value == "auto":
                raise UsageError(
                    f"compressor={{{pattern!r}: 'auto'}}: it chooses for all "
                    "gradients; give compressor='auto', or 'bf16' for these"
                )
            if not isinstance(pattern, str) or isinstance(value, Mapping):
                raise UsageError(
                    f"compressor={{{pattern!r}: {value!r}}}: give names of parameters "
                    "or patterns like 'embed.*', and a compressor for each"
                )
            rows.append((pattern, resolve_option(value, table)))
        return ByName(tuple(rows))  # type: ignore[arg-type]  # none of them is a Named
    if isinstance(option, type) or not all(
        hasattr(option, name) for name in ("talk", "unit", "feedback")
    ):
        raise UsageError(
            f"compressor={option!r}: give one of {', '.join(table)}, or an object "
            "with options, such as mpitrain.TopK(0.05)"
        )
    chosen: Compressor = option
    return chosen


def list_compressors(option: Compressor | ByName | None) -> list[Compressor]:
    """Return the compressors in what `made` has returned."""
    found = [code for _, code in option.rows] if isinstance(option, ByName) else [option]
    return [code for code in found if code is not None]


def assign_compressors(
    compressor: Any, params: Sequence[torch.Tensor], names: Sequence[str] = ()
) -> dict[int, Compressor]:
    """Return {index: its Compressor} of the `params`, called `names`, that do not travel dense.

    Biases, norms and other small tensors do: they matter more than they weigh. Raises UsageError
    for a pattern that no name matches.
    """
    rows = compressor.rows if isinstance(compressor, ByName) else (("*", compressor),)
    found: dict[int, Compressor] = {}
    matched: set[str] = set()
    for index, param in enumerate(params):
        name = names[index] if names else ""
        fitting = [row for row in rows if fnmatchcase(name, row[0])]
        matched.update(pattern for pattern, _ in fitting)
        code = fitting[0][1] if fitting else None
        if not param.numel() >= (SMALL if param.dim() > 1 else VECTOR):
            code = getattr(code, "small", None)
        if code is not None and param.is_floating_point():
            found[index] = code
    for pattern, _ in rows:
        if names and pattern not in matched:
            raise UsageError(
                f"compressor={{{pattern!r}: ...}} matches no parameter; {nearest(pattern, names)}"
            )
    return found


def dominant_compressor(
    codes_of: Mapping[int, Compressor], params: Sequence[torch.Tensor]
) -> Compressor | None:
    """Return the compressor of most of the numbers, None if most travel dense."""
    counts: dict[Compressor | None, int] = {}
    for index, param in enumerate(params):
        code = codes_of.get(index)
        counts[code] = counts.get(code, 0) + param.numel()
    return max(counts, key=lambda code: counts[code]) if counts else None


def max_phases(codes_used: Iterable[Any], size: int) -> int:
    """Return how many messages follow each other in the longest talk of `size` ranks."""
    return max(
        (code.phases(size) if hasattr(code, "phases") else 2 for code in codes_used), default=0
    )
