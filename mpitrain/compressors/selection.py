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
    if option is None or isinstance(option, ByName):
        return option
    if isinstance(option, str):
        classes = {**table, "auto": Auto}
        return classes[check_choice("compressor", option, classes)]()
    if isinstance(option, Mapping):
        rows: list[Any] = []
        for pattern, value in option.items():
            entry = f"compressor={{{pattern!r}: {value!r}}}"
            if value == "auto":
                raise UsageError(
                    f"{entry}: 'auto' applies to all gradients; give compressor='auto', "
                    "or 'bf16' for these parameters"
                )
            if not isinstance(pattern, str) or isinstance(value, Mapping):
                raise UsageError(f"{entry}: map names or patterns like 'embed.*' to compressors")
            rows.append((pattern, resolve_option(value, table)))
        return ByName(tuple(rows))
    required = "talk", "unit", "feedback"
    if isinstance(option, type) or not all(hasattr(option, name) for name in required):
        raise UsageError(
            f"compressor={option!r}: give one of {', '.join(table)}, or an object "
            "with options, such as mpitrain.TopK(0.05)"
        )
    return option


def list_compressors(option: Compressor | ByName | None) -> list[Compressor]:
    found = [value for _, value in option.rows] if isinstance(option, ByName) else [option]
    return [compressor for compressor in found if compressor is not None]


def assign_compressors(
    compressor: Compressor | ByName | None, params: Sequence[Tensor], names: Sequence[str] = ()
) -> dict[int, Compressor]:
    """Return the compressor of each parameter by index, omitting those that are sent dense."""
    rows = compressor.rows if isinstance(compressor, ByName) else (("*", compressor),)
    for pattern, _ in rows:
        if names and not any(_matches(name, pattern) for name in names):
            hint = nearest(pattern, names)
            raise UsageError(f"compressor={{{pattern!r}: ...}} matches no parameter; {hint}")
    assigned = {}
    for index, param in enumerate(params):
        name = names[index] if names else ""
        chosen = next((value for pattern, value in rows if _matches(name, pattern)), None)
        if param.numel() < (SMALL if param.dim() > 1 else VECTOR):
            chosen = traits_of(chosen).small
        if chosen is not None and param.is_floating_point():
            assigned[index] = chosen
    return assigned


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
