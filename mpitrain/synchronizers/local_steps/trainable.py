"""Lets an exchange see which parameters were trainable in its round, not just at its end."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

from torch import Tensor


class TrainableInRound:
    """`is_staggered`: the steps before an exchange may belong to the previous round."""

    def __init__(self, params: Sequence[Tensor], is_staggered: bool) -> None:
        self._params = list(params)
        self._is_staggered = is_staggered
        self._always_frozen = list(range(len(params)))  # in this round
        self._previous: set[int] = set()  # those that were trainable in the last one

    def note_update(self) -> None:
        if self._always_frozen:
            params = self._params
            self._always_frozen = [i for i in self._always_frozen if not params[i].requires_grad]

    def add(self, indices: Collection[int]) -> None:
        self._always_frozen = [i for i in self._always_frozen if i not in indices]

    def end_round(self) -> None:
        self._previous = self._current() if self._is_staggered else set()
        self._always_frozen = list(range(len(self._params)))

    @contextmanager
    def unfrozen(self) -> Iterator[None]:
        """Set `requires_grad` for the block, wherever an update of the round has seen it."""
        frozen = {i for i, param in enumerate(self._params) if not param.requires_grad}
        frozen = frozen.intersection(self.indices()) if frozen else frozen
        for index in frozen:
            self._params[index].requires_grad = True
        try:
            yield
        finally:
            for index in frozen:
                self._params[index].requires_grad = False

    def has_others_than(self, known: Sequence[int]) -> bool:
        return len(known) < len(self._params) and not set(known).issuperset(self.indices())

    def indices(self) -> list[int]:
        return sorted(self._current() | self._previous)

    def load(self, indices: Sequence[int]) -> None:
        """Continue from the result of `indices`."""
        self._previous = set()
        self._always_frozen = sorted(set(range(len(self._params))).difference(indices))

    def _current(self) -> set[int]:
        return set(range(len(self._params))).difference(self._always_frozen)
