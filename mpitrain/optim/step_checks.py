"""Raises the faults that training has shown, and notices an optimizer that was replaced."""

from collections.abc import Callable, Sequence
from functools import cache

from torch import Tensor
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from mpitrain.errors import Error, UsageError
from mpitrain.runtime.preemption.signals import is_stopping
from mpitrain.utils import refusals
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.protocols import Comm
from mpitrain.utils.torch_compat import never_compile

OTHER_STEPS = 16  # in a row; an inner loop of meta-learning usually takes fewer


class Faults:
    """Keeps a fault until an optimizer's step can raise it.

    Faults are found within backward, where torch would wrap the error, and within saves, which no
    check may prevent. For the same reason, nothing is raised once a stop has been requested.
    """

    def __init__(self, comm: Comm) -> None:
        self._comm = comm
        self._error: Error | None = None

    def note(self, case: str, text: str, error: type[Error] = UsageError) -> None:
        if self._error is None and not refusals.is_allowed(case):
            self._error = error(refusals.describe(case, text))

    def raise_noted(self) -> None:
        if self._error is not None and not (self._comm.control.word.stop or is_stopping()):
            error, self._error = self._error, None
            raise error


class IdleOptimizerCheck:
    """Notices that another optimizer trains `params`, while the method's own no longer steps.

    It looks at the steps of all optimizers only while backward passes follow each other without a
    step of ours. If the two optimizers take turns, as in meta-learning, the check ends.
    """

    def __init__(self, params: Sequence[Tensor], faults: Faults) -> None:
        self._faults = faults
        self._stepping = False
        self._passes = self._other_steps = 0  # after our last step
        self._last = [param for param in params if param.requires_grad][-1:]
        self._handles = [x.register_post_accumulate_grad_hook(self._count_pass) for x in self._last]
        self._watchers = _step_watchers() if self._last else {}

    def restart(self, stepping: bool) -> None:
        """Call it before and after each step. LBFGS runs many passes within one."""
        if self._other_steps:
            self.close()
        self._stepping = stepping
        self._passes = self._other_steps = 0
        self._watchers.pop(id(self), None)

    @never_compile
    def _count_pass(self, param: Tensor) -> None:
        self._passes += 1
        if self._passes == 2 and not self._stepping:
            self._watchers[id(self)] = self._count_step

    def _count_step(self, optimizer: Optimizer) -> None:
        if not any(param is self._last[0] for param in parameters_of(optimizer)):
            return
        self._other_steps += 1
        if self._other_steps == OTHER_STEPS:
            self._faults.note(
                "idle_optimizer",
                f"another {type(optimizer).__name__} has updated the model {OTHER_STEPS} times, "
                "and the optimizer of its compressor or synchronizer no longer steps, so local "
                "steps are not averaged and residuals are not applied: close() the method on all "
                "ranks, and set it up again with the new optimizer",
            )
        self._faults.raise_noted()

    def close(self) -> None:
        self._watchers.pop(id(self), None)
        while self._handles:
            self._handles.pop().remove()


@cache
def _step_watchers() -> dict[int, Callable[[Optimizer], None]]:
    """Return the functions to call after the step of any optimizer.

    The hook stays, because torch's list must not change while another thread steps.
    """
    watchers: dict[int, Callable[[Optimizer], None]] = {}

    def notify(optimizer: Optimizer, *_: object) -> None:
        for watcher in watchers.copy().values():
            watcher(optimizer)

    register_optimizer_step_post_hook(never_compile(notify))
    return watchers
