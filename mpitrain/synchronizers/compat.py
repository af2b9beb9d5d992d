"""Adapts users' synchronizers, which may have only the members of an earlier release."""

from typing import Any

from mpitrain.synchronizers.inner.grad_scaler import LossScale
from mpitrain.synchronizers.inner.optimizer_state import UserOptions
from mpitrain.synchronizers.local_steps.local_base import Closure, LocalRounds, Step
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools


class CustomRounds:
    """Forwards to a user's `Rounds`, and adds the defaults and what local steps need."""

    stays = property(fset=lambda self, value: setattr(self._rounds, "stays", value))  # by `join`

    def __init__(self, rounds: Rounds, tools: Tools) -> None:
        self._rounds, self._params = rounds, tools.params
        self._loss_scale = LossScale(tools.scheduler_sync)
        self.user_options = UserOptions(tools.optimizer)

    def __getattr__(self, name: str) -> Any:
        is_optional = name in ("resumable", "before_join", "cheap_saves")
        missing = is_optional and not hasattr(self._rounds, name)
        return getattr(Rounds() if missing else self._rounds, name)

    def update(self, step: Step, closure: Closure, attributes: dict[str, Any]) -> Any:
        """Take a local step, in which a GradScaler leaves the unscaling to the optimizer."""
        with self.user_options.around_step():
            return step(closure) if self._loss_scale.unscale(self._params, attributes) else None


def make_rounds(synchronizer: Any, tools: Tools) -> Any:
    """Return the rounds of `synchronizer`, with all members that the optimizer uses."""
    rounds = synchronizer.rounds(tools)
    built_in = isinstance(rounds, LocalRounds) or type(rounds) is EveryStep
    return rounds if built_in else CustomRounds(rounds, tools)
