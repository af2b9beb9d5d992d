"""Declares what `StepHooks` needs of the wrapper that runs a model's backward: DDP or FSDP2."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Protocol

from torch import Tensor

from mpitrain.optim.hooks.missing_scaler import all_finite
from mpitrain.optim.method.method import Method


class Reducer(Protocol):
    """Passes the gradients of each backward to the method's transport."""

    accumulating: bool  # whether an earlier backward of this step has been reduced

    def release(self) -> None: ...


class ParallelModel(ABC):
    """The defaults are those of a model of which each rank has the whole."""

    owns_buffers = False  # whether the method, and not the wrapper, keeps the buffers equal

    @abstractmethod
    def hook_backward(
        self, method: Method, begin: Callable[[], None], finish: Callable[[list[Tensor]], None]
    ) -> Reducer:
        """Call `begin()` before a backward's first gradient, and `finish(gradients)` at its end.

        Raises UsageError if the model cannot take `method`.
        """

    def is_out_of_batches(self) -> bool:
        """Return whether this rank only follows the others, in DDP's `join`."""
        return False

    def finite_on_all_ranks(self, gradients: list[Tensor]) -> bool:
        """Return whether the model's averaged gradients are finite. Collective."""
        return all_finite(gradients)

    def worth_keeping(self, gradients: list[Tensor]) -> list[Tensor]:
        """Return the gradients in which to look for an overflow after a skipped step."""
        return gradients  # DDP's buckets stay as they are until the next backward

    def follow_parameters(self) -> None:  # noqa: B027
        """Let the method's parameters follow what was done to the model's."""

    def expose_weights(self) -> None:  # noqa: B027
        """See `EntryPoint.expose_weights`."""

    def before_synchronizing(self, method: Method) -> None:  # noqa: B027
        """Make equal what the program may have changed after the last step. Collective."""

    def release(self) -> None:  # noqa: B027
        """Give back to the wrapper what the method has taken over."""
