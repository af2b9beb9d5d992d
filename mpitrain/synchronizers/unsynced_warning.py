"""Own model: says so when a program evaluates or saves a model that is one rank's own.

Between two meetings that is half-way there, and another on each rank. A round cannot end by itself
where that happens: often one rank alone evaluates, and the others would have to take part.
"""

from __future__ import annotations

import warnings
import weakref
from typing import Any

import torch

from mpitrain.synchronizers.rounds import Rounds


class OwnModel:
    """A hook of a model, on forward and state_dict; it warns once. A copy of it says nothing."""

    def __init__(self, rounds: Rounds) -> None:
        self.rounds: Any = weakref.ref(rounds)

    def watch(self, model: torch.nn.Module, owner: Any) -> None:
        """Look at `model` for as long as `owner` lives. Local."""
        for handle in (
            model.register_forward_pre_hook(self.evaluated),
            model.register_state_dict_pre_hook(self.saved),
        ):
            weakref.finalize(owner, handle.remove).atexit = False

    def evaluated(self, module: torch.nn.Module, args: Any) -> None:
        """A forward begins."""
        if self.rounds is not None and not module.training:
            self._look("evaluates")

    def saved(self, module: torch.nn.Module, prefix: str, keep_vars: bool) -> None:
        """Its state is asked for."""
        if self.rounds is not None:
            self._look("saves")

    def _look(self, does: str) -> None:
        rounds = self.rounds()
        if rounds is None or rounds.level:
            return
        self.rounds = None
        warnings.warn(
            f"the program {does} the model of one rank, which trains by itself since the "
            "ranks last met: call opt.synchronize() on all ranks before, and they have "
            "one model",
            stacklevel=5,
        )

    def __getstate__(self) -> dict[str, Any]:
        return {"rounds": None}
