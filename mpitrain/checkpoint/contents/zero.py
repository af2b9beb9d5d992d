"""Reads the whole state of torch's ZeroRedundancyOptimizer.

A process that saves alone cannot know whether the other ranks save too. Only one rank can hold a
consolidated state, so the others announce their gather in the group's store, and that rank joins.
"""

import time
from contextlib import ExitStack, suppress
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

from mpitrain.checkpoint.agree import works_alone
from mpitrain.errors import ResultWarning
from mpitrain.utils import run_clock
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.torch_compat import consolidated_shards, store_of, to_cpu
from mpitrain.utils.user_code import warn

KEY, WAIT_SECONDS = "mpitrain ranks that gather ZeRO", 5.0
REMEDY = (
    "call consolidate_state_dict(to={}) on all ranks before each save of this rank only, or save "
    "on all ranks with Checkpoints(..., comm=torch.distributed.group.WORLD)"
)
_gathers: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()  # decided at an optimizer's first save
_warned: set[str] = set()


def zero_state_dict(optimizer: Any) -> dict[str, Any]:
    """Return the state of all parameters. Collective, unless it is consolidated and saved alone."""
    if not works_alone.get() or optimizer.world_size == 1:
        return _gather(optimizer)
    store = store_of(optimizer.process_group)
    if shards := consolidated_shards(optimizer):
        if optimizer not in _gathers:
            _gathers[optimizer] = _others_gather(store)
        if not _gathers[optimizer]:
            _check_steps(optimizer, shards)
            return optimizer.state_dict()
    _warn_once(optimizer, "is gathered for this save, which hangs unless all ranks call it")
    with ExitStack() as announcement:
        with suppress(RuntimeError):  # torch's MPI backend has no store
            store.add(KEY, 1)
            announcement.callback(store.add, KEY, -1)
        return _gather(optimizer)


def _others_gather(store: Any) -> bool:
    deadline = run_clock.now() + WAIT_SECONDS
    with suppress(RuntimeError):
        while run_clock.now() < deadline:
            if store.add(KEY, 0):
                return True
            time.sleep(0.01)
    return False


def _check_steps(optimizer: Any, shards: list[Any]) -> None:
    """Torch does not date a consolidation, and on a CPU its own shard aliases the live tensors."""
    steps = [
        max((int(slots["step"]) for slots in state.values() if "step" in slots), default=0)
        for state in (optimizer.optim.state, *shards)
        if state
    ]
    if steps and not (any(shards) and 0 < min(steps) == max(steps)):
        reason = "its step counts differ" if any(steps) else "it has no step count to check"
        _warn_once(optimizer, f"as last consolidated may be older than the weights ({reason})")


def _warn_once(optimizer: Any, problem: str) -> None:
    if problem not in _warned:
        _warned.add(problem)
        warn(
            f"the state of ZeroRedundancyOptimizer {problem}; {REMEDY.format(optimizer.rank)}",
            ResultWarning,
        )


def _gather(optimizer: Any) -> dict[str, Any]:
    """`consolidate_state_dict` would send all shards again for each rank that needs them."""
    numbers = {param: number for number, param in enumerate(parameters_of(optimizer))}
    own = {numbers[param]: slots for param, slots in optimizer.optim.state.items()}
    shards: list[Any] = [None] * optimizer.world_size
    dist.all_gather_object(shards, to_cpu(own), optimizer.process_group)
    groups = [{**x, "params": [numbers[p] for p in x["params"]]} for x in optimizer.param_groups]
    return {"state": {k: x for shard in shards for k, x in shard.items()}, "param_groups": groups}
