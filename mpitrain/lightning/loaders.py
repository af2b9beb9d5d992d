"""Starts a training loader at the batch at which a resumed run continues."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from mpitrain.checkpoint.contents import rng
from mpitrain.data import Sampler


class PositionedLoader:
    """`loader` in `epoch()`, without its first `batches_done()` batches.

    The callbacks run when the first batch is fetched. By then Lightning has set the sampler's
    epoch and its own counters.
    """

    def __init__(
        self, loader: Any, epoch: Callable[[], int], batches_done: Callable[[], int]
    ) -> None:
        if isinstance(loader, PositionedLoader):  # a CombinedLoader keeps it for the next reload
            loader = loader.unpositioned
        vars(self).update(unpositioned=loader, _epoch=epoch, _batches_done=batches_done, _skipped=0)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.unpositioned, name, value)  # Lightning sets `worker_init_fn`

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "unpositioned"), name)

    def __len__(self) -> int:
        return len(self.unpositioned)

    def __iter__(self) -> Iterator[Any]:
        # Lightning does not set the epoch of a batch sampler.
        if has_our_sampler(self.unpositioned):
            self.unpositioned.batch_sampler.set_epoch(self._epoch())
        batches, count = self.unpositioned, self._batches_done() - self._skipped
        if count > 0:
            with rng.preserved():  # starting an iterator draws a seed, and skipping may draw more
                batches, skipped = _skip(self.unpositioned, count)
            # The shorter of several loaders ends here. If Lightning cycles it, the rest is skipped.
            vars(self)["_skipped"] += count - count % max(skipped, 1)
        yield from batches


def has_our_sampler(loader: object) -> bool:
    return isinstance(getattr(loader, "batch_sampler", None), Sampler)


def _skip(loader: Any, count: int) -> tuple[Iterator[Any], int]:
    """Skip at most `count` batches; return the started iterator and their number."""
    plain = type(loader) is DataLoader and not isinstance(loader.dataset, IterableDataset)
    by_index = plain and loader.batch_sampler is not None  # which loads no skipped batch
    rest = iter(loader.batch_sampler if by_index else loader)
    skipped = sum(1 for _ in islice(rest, count))
    if by_index:
        names = "num_workers collate_fn pin_memory timeout worker_init_fn generator"
        names += " multiprocessing_context prefetch_factor"
        options = {name: getattr(loader, name) for name in names.split()}
        rest = iter(DataLoader(loader.dataset, batch_sampler=rest, **options))
    return rest, skipped


def reload_train_loader(trainer: Any) -> None:
    """Replace a loader that `estimated_stepping_batches` started before the position was known."""
    every = trainer.reload_dataloaders_every_n_epochs
    trainer.reload_dataloaders_every_n_epochs = -sys.maxsize  # due in any epoch
    try:
        trainer.fit_loop.setup_data()
    finally:
        trainer.reload_dataloaders_every_n_epochs = every


def set_epoch(loader: Any, epoch: int) -> None:
    for owner in (loader, getattr(loader, "batch_sampler", None)):
        sampler: Any = getattr(owner, "sampler", None)
        if hasattr(sampler, "set_epoch"):
            sampler.set_epoch(epoch)
