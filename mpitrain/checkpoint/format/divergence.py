"""Decides by its path whether a NaN in a dataset means divergence. See `contents.trained`."""

from collections.abc import Collection, Sequence

from mpitrain.checkpoint.format.layout import PER_RANK_TENSORS

SHOWN = 3  # paths in a message


def is_trained(path: str, prefixes: Collection[str]) -> bool:
    """Return whether `path` is one of `prefixes`, or lies below one."""
    path = path.removeprefix(PER_RANK_TENSORS)
    while path and path not in prefixes:
        path = path.rpartition("/")[0]
    return bool(path)


def describe(paths: Sequence[str]) -> str:
    """Return a phrase such as "NaN in /model/bias and 4 more tensors"."""
    paths = [*dict.fromkeys(path.removeprefix(PER_RANK_TENSORS) for path in paths)]
    rest = len(paths) - SHOWN
    return f"NaN in {', '.join(paths[:SHOWN])}" + (f" and {rest} more" if rest > 0 else "")
