"""Reports what a DataLoader hands to the training loop.

A loader with workers asks its sampler for batches long before the loop gets them, and torch has no
hook that tells a sampler of its loader. So the loader's iterator is taken from the frame of torch
that calls `Sampler.__iter__`. Only loops without `Sampler.batches` need this.
"""

import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any

from mpitrain.utils import private_names
from mpitrain.utils.torch_compat import DATASET, LOADERS, NEXT_DATA, AnyLoaderIterator


class LoaderIterator:
    """The iterator of one loop over a DataLoader. It keeps no worker process alive."""

    def __init__(self, iterator: object) -> None:
        self._reference: Callable[[], Any] = weakref.ref(iterator)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, LoaderIterator) and self._reference() is other._reference()

    @property
    def dataset(self) -> object:
        return getattr(self._reference(), DATASET)

    def watch(self, on_batch: Callable[[], None], on_end: Callable[[], None]) -> None:
        """Report each batch, and the end of the loop. This replaces an earlier `watch`."""
        reference = self._reference
        next_data = getattr(type(reference()), NEXT_DATA)

        def report_next_data() -> object:
            try:
                data = next_data(reference())
            except StopIteration:
                on_end()
                raise
            on_batch()
            return data

        setattr(reference(), NEXT_DATA, report_next_data)


def find_loader_iterator(caller: FrameType) -> LoaderIterator | None:
    """Return the DataLoader iterator of which `caller` runs a method, or None."""
    if caller.f_globals.get("__name__", "").partition(".")[0] not in ("torch", "torchdata"):
        return None
    private_names.require(LOADERS)
    iterator = caller.f_locals.get("self")
    return LoaderIterator(iterator) if isinstance(iterator, AnyLoaderIterator) else None
