"""Counts the `step()` calls of a model's optimizers. A training step takes one of each."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from torch import Tensor
from torch.optim.optimizer import Optimizer

from mpitrain.optim.step_checks import Faults
from mpitrain.utils.optimizer_list import OptimizerList, members_of, parameters_of

UNMATCHED_STEPS = 100  # of one optimizer while another rests; a GAN's critic takes no more


class OptimizerSteps:
    """The hooks run twice if a subclass's `step()` calls its parent's, and that counts once.

    After an overflow a GradScaler may skip only some of the optimizers, so none of their steps
    counts.

    Args:
        params: The optimizers' trained parameters.
        method_params: The same as the method has them: under FSDP2, their shards.
    """

    def __init__(
        self,
        optimizer: Optimizer | OptimizerList | None,
        params: Sequence[Tensor],
        method_params: Sequence[Tensor],
        faults: Faults,
    ) -> None:
        self.are_several = isinstance(optimizer, OptimizerList)
        self.stepped: set[int] = set()  # the ids of those that have stepped in this training step
        self.in_step = False  # between an optimizer's hooks
        self.overflowed = False  # whether the last backward has; only set if they are several
        self._members = members_of(optimizer)
        self._params = params
        self._method_params = method_params
        self._faults = faults
        self._unmatched: Counter[int] = Counter()  # by id, until all have stepped; a save keeps it
        self._frozen: dict[int, bool] = {}  # by parameter id, in the last step of its own optimizer

    def end(self, optimizer: Optimizer) -> bool:
        """Note that a `step()` has ended, and return whether it counts."""
        has_begun = self.in_step
        self.in_step = False
        if not has_begun or self.overflowed:
            return False
        self.stepped.add(id(optimizer))
        if self.are_several:
            self._frozen |= {id(x): not x.requires_grad for x in parameters_of(optimizer)}
        return True

    def all_have_stepped(self) -> bool:
        return len(self.stepped) == len(self._members)

    def check_none_rests(self, optimizer: Optimizer) -> None:
        """Count a step of `optimizer`, and note a fault if another has rested for too many."""
        self._unmatched[id(optimizer)] += 1
        resting = [member for member in self._members if id(member) not in self._unmatched]
        if not resting:
            self._unmatched.clear()
        elif self._unmatched[id(optimizer)] == UNMATCHED_STEPS + 1:
            self._faults.note(
                "idle_optimizer",
                f"{type(optimizer).__name__} has stepped over {UNMATCHED_STEPS} times and "
                f"{type(resting[0]).__name__} not once, so no round ends and the replicas drift: "
                "call step() of every optimizer, if need be without gradients",
            )

    @contextmanager
    def untoggled(self) -> Iterator[None]:
        """Show the method as trainable what is frozen only for another optimizer, as in a GAN."""
        toggled = self._toggled_parameters() if self.are_several else []
        for param in toggled:
            param.requires_grad = True
        try:
            yield
        finally:
            for param in toggled:
                param.requires_grad = False

    def _toggled_parameters(self) -> list[Tensor]:
        """Return the method's frozen parameters that their own optimizer has not seen frozen."""
        return [
            param
            for param, optimized in zip(self._method_params, self._params, strict=True)
            if not param.requires_grad and not self._frozen.get(id(optimized), False)
        ]
