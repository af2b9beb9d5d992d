"""Finds the parameters that the program has written to, and those that the optimizer has moved.

Before and after each of the two has run, it takes the checksum of a sample of each parameter.
torch's version counters show all other writes, except those through `.data`.
"""

from collections.abc import Collection, Iterable, Sequence
from itertools import compress

from torch import Tensor

from mpitrain.synchronizers.local_steps import sample_groups
from mpitrain.synchronizers.local_steps.sample_groups import MOVED, WRITTEN, can_sample
from mpitrain.utils.torch_compat import version_of


class WeightSamples:
    """Watches the `params` with these `indices`. Only `read(wait=True)` waits for a GPU.

    `dtensors` are the same parameters as the program has them under FSDP2. The `mergeable` ones
    are rounded by `eval()` and `train()`, which is no write.

    Attributes:
        written: The indices that `find_writes` has found.
        moved: Likewise for `find_moves`.
        reads_late: Some parameters are on a GPU.
        unsampled: Those of tensor subclasses without plain values, and of tensors with gaps.
    """

    def __init__(
        self,
        params: Sequence[Tensor],
        indices: Iterable[int],
        dtensors: Sequence[Tensor] = (),
        mergeable: Collection[int] = (),
    ) -> None:
        self.written: set[int] = set()
        self.moved: set[int] = set()
        self._indices = list(indices)
        self._params = [params[index] for index in self._indices]
        self._versioned = self._params + [dtensors[i] for i in self._indices if dtensors]
        self.unsampled = {index for index in self._indices if not can_sample(params[index])}
        sampled = {i: params[i] for i in self._indices if i not in self.unsampled}
        self._groups = sample_groups.create_groups(sampled, mergeable)
        self.reads_late = any(map(sample_groups.is_on_gpu, self._params))
        self._versions = list(map(version_of, self._versioned))

    def retake(self) -> None:
        """Accept the weights as they are."""
        self._compare(None)

    def find_writes(self) -> None:
        """Count any change after the last call as the program's."""
        before = self._versions
        self._compare(WRITTEN)
        if self._versions != before:
            changed = (old != new for old, new in zip(before, self._versions, strict=True))
            self.written.update(compress(self._indices * 2, changed))

    def find_moves(self) -> None:
        """Count any change after the last call as the optimizer's."""
        self._compare(MOVED)

    def read(self, wait: bool = True) -> None:
        """Update `written` and `moved`. Without `wait`, the latest samples count one call later."""
        for group in self._groups:
            for written, moved in group.read(wait):
                self.written.update(written)
                self.moved.update(moved)

    def forget(self, indices: Collection[int]) -> None:
        """Drop what was found of these parameters. A write that is still unread will count."""
        self.written.difference_update(indices)
        self.moved.difference_update(indices)
        for group in self._groups:
            group.forgotten.update(indices)

    def unread_writes(self, indices: Iterable[int]) -> dict[int, Tensor]:
        """Return whether the last `read` has left a write for later, as booleans on the GPU."""
        wanted = set(indices)
        return {
            index: group.unread[WRITTEN, position]
            for group in self._groups
            if group.unread is not None
            for position, index in enumerate(group.indices)
            if index in wanted
        }

    def _compare(self, cause: int | None) -> None:
        self._versions = list(map(version_of, self._versioned))
        for group in self._groups:
            group.compare(cause)
