"""Judges the NaNs that the verification of a checkpoint has found."""

from collections.abc import Collection, Sequence
from itertools import takewhile

from mpitrain.checkpoint.format import divergence
from mpitrain.checkpoint.format.layout import quoted
from mpitrain.checkpoint.reading.opening import Index
from mpitrain.checkpoint.reading.read_errors import reading
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.errors import Damaged, Diverged


def refuse_diverged(index: Index, paths: Sequence[str], untrained: Collection[str] = ()) -> None:
    """Raise Diverged if one of these datasets, which hold NaN, is trained.

    untrained: What the program does not train, for a file that does not say so itself.
    """
    if not paths:
        return
    with reading(index.name), Reader(index) as reader:
        try:
            recorded = (reader.document("owners") or {}).get("trained")
            prefixes = _infer_trained(reader) - {*untrained} if recorded is None else {*recorded}
        except (LookupError, TypeError, AttributeError) as error:
            raise Damaged(f"{index.name}: its metadata is malformed") from error
    if trained := [path for path in paths if divergence.is_trained(path, prefixes)]:
        raise Diverged(f"{index.name} holds {divergence.describe(trained)}")


def _infer_trained(reader: Reader) -> set[str]:
    """Return what the files of 0.5.0 and before show of `contents.trained`."""
    optimizer = reader.document("optimizer")
    if optimizer is None:  # buffers are stored after the generators
        first = takewhile(lambda path: not path.startswith("/rng/"), reader.index.datasets)
        return {path for path in first if path.startswith("/model/")}
    names = [name for name, slots in optimizer["state"].items() if slots]
    names = names or [name for group in optimizer["groups"] for name in group["params"]]
    return {"/optimizer", *(f"/model/{quoted(name)}" for name in names)}
