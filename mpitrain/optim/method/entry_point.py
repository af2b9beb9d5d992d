"""Declares what a `Method` needs of the code that drives it.

There are two entry points. `Coordinator` serves a `DistributedOptimizer`, which runs the step
itself. `StepHooks` serves a DDP or FSDP2 model, whose step it only follows. Each creates its
`Method`, and calls it in every step. Between steps the program calls the `Method`, which then lets
the entry point complete its own work first.
"""

from contextlib import AbstractContextManager
from typing import Any, Protocol


class EntryPoint(Protocol):
    """Inherit from it, and override what differs. A call is local unless it says otherwise."""

    # If so, the method's state is stored within the optimizer's, and `close` drops it.
    wraps_optimizer: bool

    @property
    def within_step(self) -> bool:
        """Whether only some of the model's optimizers have stepped."""
        return False

    @property
    def reduces_twice(self) -> bool:
        """Whether a DDP wrapper all-reduces the gradients once more."""
        return False

    # -- around the method's own work ------------------------------------------------------------

    def synchronizing(self, gradients: bool) -> AbstractContextManager[None]:
        """Complete the pending updates, and `p.grad` if `gradients`. Collective."""

    def saving(self) -> AbstractContextManager[None]:
        """Enclose the average over the ranks that `full_state_dict` takes. Collective."""

    def closing(self) -> AbstractContextManager[None]:
        """Complete all that is in flight, and leave plain torch objects. Collective."""

    def detach(self) -> None:
        """Stop calling the method, which is about to release its channels."""

    # -- weights and state -----------------------------------------------------------------------

    def expose_weights(self) -> None:
        """Make the tensors that the method reads and writes those that the next forward uses."""
        return

    def before_state_dict(self) -> None:
        """Take out of the method's state what belongs to no step."""
        return

    def after_load(self) -> None:
        """Forget the part of a step that was made before the load."""
        return

    # -- autotuned buckets -----------------------------------------------------------------------

    def pin_buckets(self) -> None:
        """Before a save, stop tuning the buckets if results depend on them. Collective."""
        return

    def bucket_plan(self) -> dict[str, Any]:
        """Return the schedule and the bucket assignment as plain values."""
        return {}

    def resume_plan(self, plan: dict[str, Any] | None) -> None:
        """Use the result of `bucket_plan`, if it fits."""
        return
