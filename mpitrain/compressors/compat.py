"""Serves compressors that were written for the five fields of `Seat`."""

from collections.abc import Iterable, Iterator
from inspect import signature
from typing import Any

from mpitrain.compressors.protocol import Compressor, RankContext, traits_of


class Seat(RankContext):
    """A `RankContext` that leaves out `reproducible` when it is unpacked."""

    def __iter__(self) -> Iterator[Any]:
        return iter(self[:5])

    def __getnewargs__(self) -> tuple[Any, ...]:
        return self[:]

    def _replace(self, **changes: Any) -> "Seat":
        return Seat(*RankContext(*self[:])._replace(**changes))


def context_type(codecs: Iterable[Compressor]) -> type[RankContext]:
    """Return `Seat` if a compressor's argument has that name; no tuple unpacks to both lengths."""
    calls = {call for codec in set(codecs) for call in (codec.talk, traits_of(codec).prepare)}
    released = any("seat" in signature(call).parameters for call in calls if call)
    return Seat if released else RankContext
