"""Reads the whole state of torch's ZeroRedundancyOptimizer.

A process that saves alone cannot know whether the other ranks save too. Only one rank can hold a
consolidated state, so the others count themselves in the group's store, and that rank joins their
gather. If none comes in time, it makes the count negative, so that a late rank raises an error.
"""

import time
from contextlib import ExitStack, suppress
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

from mpitrain.checkpoint import inexact
from mpitrain.checkpoint.agree import works_alone
from mpitrain.errors import UsageError
from mpitrain.utils import run_clock
from mpitrain.utils.digests import exact_digest, sketch_digest
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.torch_compat import consolidated_shards, store_of, to_cpu

KEY, WAIT_SECONDS = "mpitrain ranks that gather ZeRO", 5.0
SAVED_ALONE = str(-(1 << 30))  # a count that stays negative when all ranks add to it
REMEDY = (
    "call consolidate_state_dict(to={}) on all ranks before each save of this rank only, or save "
    "on all ranks with Checkpoints(..., comm=torch.distributed.group.WORLD)"
)
TOO_LATE = (
    "this rank cannot gather the state of ZeroRedundancyOptimizer, because the rank that holds the "
    "consolidated state has already saved it alone; if all ranks save, remove the call of "
    "consolidate_state_dict(), or use Checkpoints(..., comm=torch.distributed.group.WORLD)"
)
_gathers: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()  # as in an optimizer's last save


def zero_state_dict(optimizer: Any) -> dict[str, Any]:
    """Return the state of all parameters. Collective, unless it is consolidated and saved alone."""
    if not works_alone.get() or optimizer.world_size == 1:
        return _gather(optimizer)
    store, key = store_of(optimizer.process_group), _key_of_save(optimizer)
    shards = consolidated_shards(optimizer)
    if shards and not _gathers.get(optimizer):
        seconds = 0 if optimizer in _gathers else WAIT_SECONDS
        _gathers[optimizer] = _others_gather(store, key, seconds)
        if not _gathers[optimizer]:
            _check_steps(optimizer, shards)
            return optimizer.state_dict()
    with ExitStack() as announcement:
        with suppress(RuntimeError):  # torch's MPI backend has no store
            if store.add(key, 1) < 0:
                raise UsageError(TOO_LATE)
            announcement.callback(store.add, key, -1)
        return _gather(optimizer)


def _key_of_save(optimizer: Any) -> str:
    """The ranks of one save have equal weights, which tell it from earlier saves."""
    digests = [sketch_digest(param) for param in parameters_of(optimizer)]
    return f"{KEY} {exact_digest(digests)}"


def _others_gather(store: Any, key: str, seconds: float) -> bool:
    """Return whether another rank comes within `seconds`; if not, none can come later."""
    deadline = run_clock.now() + seconds
    with suppress(RuntimeError):
        while store.add(key, 0) == 0 and run_clock.now() < deadline:
            time.sleep(0.01)
        return int(store.compare_set(key, "0", SAVED_ALONE)) > 0
    return False


def _check_steps(optimizer: Any, shards: list[Any]) -> None:
    """Torch does not date a consolidation, and on a CPU its own shard aliases the live tensors."""
    steps = {
        max((int(slots["step"]) for slots in state.values() if "step" in slots), default=0)
        for state in (optimizer.optim.state, *shards)
        if state
    }
    if len(steps) > 1 or (steps and not any(shards)):
        inexact.note(
            "the consolidated state of ZeroRedundancyOptimizer is older than the weights; "
            + REMEDY.format(optimizer.rank)
        )


def _gather(optimizer: Any) -> dict[str, Any]:
    """`consolidate_state_dict` would send all shards again for each rank that needs them."""
    numbers = {param: number for number, param in enumerate(parameters_of(optimizer))}
    own = {numbers[param]: slots for param, slots in optimizer.optim.state.items()}
    shards: list[Any] = [None] * optimizer.world_size
    dist.all_gather_object(shards, to_cpu(own), optimizer.process_group)
    groups = [{**x, "params": [numbers[p] for p in x["params"]]} for x in optimizer.param_groups]
    return {"state": {k: x for shard in shards for k, x in shard.items()}, "param_groups": groups}
