"""Computes the rates that a program's scheduler has at the position that a load has given it.

Most schedulers compute each rate from the last, so a cosine that has reached 0 would stay there
after an edit. They are stepped again from their start. A state dict does not show whether the
function of a `LambdaLR` has changed, so that is evaluated.
"""

import warnings
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch.optim.lr_scheduler import LambdaLR, SequentialLR

from mpitrain.utils.optimizer_list import has_known_step
from mpitrain.utils.torch_compat import chained_schedulers

Values = dict[str, Any]


class LoadedSchedule(NamedTuple):
    """A loaded scheduler, with the state and the rates that it had before its first load."""

    scheduler: Any
    groups: Sequence[Values]  # of its optimizer
    first_state: Values
    first_rates: list[Any]

    @property
    def active(self) -> Any:
        """The scheduler itself, or the member of a `SequentialLR` whose turn it is."""
        return _active_scheduler(self.scheduler)

    def can_replay(self) -> bool:
        """Return whether it is torch's, and the program's is not ahead of the checkpoint."""
        if has_known_step(self.scheduler):
            with suppress(LookupError):  # a subclass may have another state
                return _position(scheduler_state(self.scheduler)) >= _position(self.first_state)
        return False

    def recompute_rates(self) -> None:
        """Set the rates that follow from the program's settings."""
        if type(self.scheduler) is LambdaLR:
            self.evaluate_function()
        else:
            self._replay()

    def evaluate_function(self) -> None:
        """Set the rates that the `active` LambdaLR gives."""
        self._assign(_evaluate_lambdas(self.active))

    def follow_edited_function(self) -> None:
        """Set the rates of a LambdaLR whose function no longer gives those that it has set last.

        A function that still gives the first rates may read the position from a variable that the
        program has not restored yet.
        """
        active = self.active
        if type(active) is LambdaLR and rates_of(self.groups) == active.get_last_lr():
            rates = _evaluate_lambdas(active)
            if rates not in (active.get_last_lr(), self.first_rates):
                self._assign(rates)

    def replayed_rates(self) -> list[Any]:
        """Return the rates after a replay. The loaded state and rates stay."""
        loaded_rates = rates_of(self.groups)
        loaded_state = copy_state(self.scheduler.state_dict())
        self._replay()
        rates = rates_of(self.groups)
        self.scheduler.load_state_dict(loaded_state)
        self._assign(loaded_rates)
        return rates

    def _replay(self) -> None:
        """Reset the scheduler to the program's first state, and step it to the loaded position."""
        count = _position(self.scheduler.state_dict()) - _position(self.first_state)
        self.scheduler.load_state_dict(copy_state(self.first_state))
        self._assign(copy_state(self.first_rates))
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that the optimizer has not stepped
            for _ in range(count):
                self.scheduler.step()

    def _assign(self, rates: list[Any]) -> None:
        for group, rate in zip(self.groups, rates, strict=False):
            group["lr"] = rate


def rates_of(groups: Sequence[Values]) -> list[Any]:
    return [copy_state(group.get("lr")) for group in groups]


def scheduler_state(scheduler: Any) -> Values:
    state = scheduler.state_dict()
    return (
        copy_state(dict(state)) if isinstance(state, Mapping) else {}
    )  # only a dict names settings


def copy_state(value: Any) -> Any:
    """Copy containers and rates, which may change in place. Other objects may be large."""
    if torch.is_tensor(value) and value.numel() == 1:
        return value.detach().clone()
    if type(value) is dict:
        return {key: copy_state(item) for key, item in value.items()}
    return list(map(copy_state, value)) if type(value) is list else value


def _evaluate_lambdas(scheduler: LambdaLR) -> list[Any]:
    pairs = zip(scheduler.base_lrs, scheduler.lr_lambdas, strict=True)
    return [base_rate * function(scheduler.last_epoch) for base_rate, function in pairs]


def _active_scheduler(scheduler: Any) -> Any:
    """Return the scheduler itself, or the member of a `SequentialLR` whose turn it is."""
    if type(scheduler) is not SequentialLR or not chained_schedulers(scheduler):
        return scheduler
    index = bisect_right(scheduler.state_dict()["_milestones"], scheduler.last_epoch)
    return _active_scheduler(chained_schedulers(scheduler)[index])


def _position(state: Values) -> int:
    """Return the step count in a scheduler's state. A ChainedScheduler has its first member's."""
    if "last_epoch" in state:
        return int(state["last_epoch"])
    return _position(state["_schedulers"][0])
