"""Warns of saves that lose gradients or change the weights. All checks are local."""

from collections.abc import Callable, Sequence

from torch import Tensor

from mpitrain.errors import ResultWarning
from mpitrain.utils.dtensors import is_dtensor, shard_of
from mpitrain.utils.torch_compat import never_compile
from mpitrain.utils.user_code import warn

WITHIN_ROUND = (
    "{} has ended a round of local steps, which changes the weights, so a checkpoint may mix them "
    "with copies taken before: first call synchronize() on all ranks, also for a load"
)
NOT_EVALUATED = (
    "this save holds other weights than averaged_model() showed at this step, because the round "
    "has ended in between. If it is to keep the evaluated model, call synchronize() before the "
    "evaluation, or save with mt.Checkpoints inside that block"
)
PENDING = (
    "this save comes between backward() and optimizer.step(), and checkpoints hold no gradients, "
    "so a resume loses those batches: check for a stop and save only after a step. If the "
    "gradients are not for training, call zero_grad()"
)
_awaiting_step: set[int] = set()  # the ids of the SaveChecks that have seen a backward


def note_step(*_: object) -> None:
    """Any optimizer's step counts: a generator's backward leaves unused gradients in its critic."""
    _awaiting_step.clear()


class SaveChecks:
    """Warns once of each fault, if `warns`. The first backward calls `on_first_backward`."""

    def __init__(self, params: Sequence[Tensor], on_first_backward: Callable[[], None]) -> None:
        self.warns = self.sees_steps = True
        self.given: set[str] = set()
        self._params, self._on_first_backward = params, [on_first_backward]
        self._held_back = False
        # A hook on every parameter would slow each backward. FSDP2's reducer calls us itself.
        trained = [param for param in params if param.requires_grad and not is_dtensor(param)]
        sample = {*trained[:: len(trained) // 3 + 1], *trained[-1:]}
        self._handles = [x.register_post_accumulate_grad_hook(self.note_backward) for x in sample]

    @never_compile
    def note_backward(self, _: object = None, held_back: bool = False) -> None:
        """`held_back`: the gradients are not yet in `param.grad`."""
        _awaiting_step.add(id(self))
        self._held_back = held_back
        while self._on_first_backward:
            self._on_first_backward.pop()()

    def check_gradients(self) -> None:
        if not (self.sees_steps and id(self) in _awaiting_step):
            return
        grads = [shard_of(param.grad) for param in self._params if param.grad is not None]
        # Reading a gradient that a schedule still holds could communicate.
        held_back = self._held_back or any(type(grad) is not Tensor for grad in grads)
        if held_back or _would_be_applied(grads):
            self.warn_once(PENDING)

    def warn_once(self, text: str) -> None:
        if self.warns and text not in self.given:
            self.given.add(text)
            warn(text, ResultWarning)

    def close(self) -> None:
        _awaiting_step.discard(id(self))
        while self._handles:
            self._handles.pop().remove()


def _would_be_applied(grads: list[Tensor]) -> bool:
    """Return False if the gradients were cleared, or made a GradScaler skip the step."""
    values = [grad.coalesce().values() if grad.is_sparse else grad for grad in grads]
    return any(x.any() for x in values) and all(x.isfinite().all() for x in values)
