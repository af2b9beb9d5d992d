"""A sampler that divides the rest of an epoch among the ranks that there are after a restart."""

import random
from collections.abc import Iterator, Sized
from typing import Any

import torch
from torch.utils.data import Sampler

from mpitrain.horovod import process_sets


class ElasticSampler(Sampler[int]):
    """Give each rank its share of the samples that the epoch has not used yet.

    Put it into the `TorchState`, call `record_batch` after each batch, and call `set_epoch` at the
    end of each epoch. The first samples of an epoch are repeated to give all ranks equally many.

    Args:
        dataset: Only its length is read.
        shuffle: Whether each epoch has a random order of its own.
        seed: Of that order; the same on all ranks.
    """

    def __init__(self, dataset: Sized, shuffle: bool = True, seed: int = 0) -> None:
        self.dataset, self.shuffle, self.seed = dataset, shuffle, seed
        self._generator_state: torch.Tensor | None = None  # see `note_restart`
        self.set_epoch(0)

    def set_epoch(self, epoch: int) -> None:
        """Begin the epoch of this number, with all samples."""
        self.load_state_dict({"epoch": epoch, "processed_num": 0})

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """Note that every rank has used `batch_size` more samples. `batch_idx` is ignored."""
        self.processed_num += batch_size * self.num_replicas

    def state_dict(self) -> dict[str, Any]:
        position = {"epoch": self.epoch, "processed_num": self.processed_num}
        return {**position, "iterating": self._iterating}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.epoch: int = state_dict["epoch"]
        self.processed_num: int = state_dict["processed_num"]  # by all ranks, in this epoch
        self._iterating: bool = state_dict.get("iterating", False)
        self.reset()

    def reset(self) -> None:
        """Divide the samples that are not recorded yet among the ranks."""
        self.num_replicas, self.rank = process_sets.size(), process_sets.rank()
        self._start = self.processed_num
        remaining = max(0, len(self.dataset) - self._start)
        self.num_samples = -(-remaining // self.num_replicas)
        self.total_size = self.num_samples * self.num_replicas

    def note_restart(self) -> None:
        """Prepare to continue a pass, with torch's generator as it is now.

        A DataLoader draws a seed for each pass. The interrupted pass had drawn its own, so a second
        draw would change all later dropout masks.
        """
        if self._iterating or self.processed_num:
            self._generator_state = torch.get_rng_state()

    def __len__(self) -> int:
        return self.num_samples

    def __iter__(self) -> Iterator[int]:
        restarted_with, self._generator_state = self._generator_state, None
        if restarted_with is not None and _has_drawn_one_seed(restarted_with):
            torch.set_rng_state(restarted_with)
        order = list(range(len(self.dataset)))
        if self.shuffle:
            random.Random(self.seed + self.epoch).shuffle(order)
        places = range(self._start + self.rank, self._start + self.total_size, self.num_replicas)
        self.indices = [order[place % len(order)] for place in places]
        self._iterating = True
        yield from self.indices
        self._iterating = False


def _has_drawn_one_seed(before: torch.Tensor) -> bool:
    """Return whether torch's generator has given one int64, and no more, since it was `before`."""
    generator = torch.Generator().set_state(before)
    torch.empty((), dtype=torch.int64, device="cpu").random_(generator=generator)
    return torch.equal(generator.get_state(), torch.get_rng_state())
