"""Gives a method's state dict a form that `torch.distributed.checkpoint` (DCP) loads completely.

DCP reads only the keys that the loading program's `state_dict()` already has, and a new method has
no tensors. `pack` therefore adds zeros for the large tensors, which DCP can then reshard. All else
that a new state lacks goes into a tuple, which DCP stores as one value. That tuple is the last item
of "names", because DCP would refuse older checkpoints for lacking a new key. Its tensors are on
the CPU, or all ranks would load them on the GPU of the rank that wrote them.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from mpitrain.compressors.error_feedback import STEPS_KEY
from mpitrain.synchronizers.local_steps.replica import wide_dtype
from mpitrain.utils.dtensors import is_dtensor
from mpitrain.utils.refusals import refuse
from mpitrain.utils.torch_compat import to_cpu, unwrapped_name

USE_STATEFUL = "with torch.distributed.checkpoint, save and load the result of stateful()"
OWN_KEYS = 64  # so many are always stored: DCP refuses a missing key, as of an added rank
# A new state, or an older checkpoint, may lack these keys of the rounds.
OPTIONAL_KEYS = "age", "activity", "anchors", "orders", "noise"
# The key of an empty dict in a state that lacks tensors. DCP neither stores nor overwrites it, so
# it marks a template into which DCP cannot have read them.
INCOMPLETE = "incomplete"
_RECORD_ENTRIES = "rounds", "replica", "per_shard", INCOMPLETE  # `pack` stores each as a whole
StateDict = dict[str, Any]
Template = Mapping[tuple[str, str], Tensor]  # the parameter of each (kind, key) that will be stored


@dataclass(frozen=True)
class Stateful:
    """The result of `stateful()`: DCP's protocol, and `load`. All ranks must call each."""

    state_dict: Callable[[], StateDict]
    load_state_dict: Callable[[StateDict], None]
    _load_entry: Callable[[Any, str], None]

    def load(self, checkpoint_id: Any, key: str) -> None:
        """Load all that `dcp.save` has stored under `key`, whatever the method or the release.

        Call it after `dcp.load` of the other entries. A method without an entry starts empty,
        with a warning.

        Args:
            checkpoint_id: The checkpoint's directory.
            key: The entry's name, with dots if it is nested.
        """
        self._load_entry(checkpoint_id, key)


def pack(state: StateDict, template: Template, **more: Any) -> StateDict:
    """Return `state` with all keys of `template`. `unpack` also returns the entries of `more`.

    "kept" gets the DTensors and the tensors of `template`, with zeros for those that `state` lacks.
    The record at the end of "names" gets the other tensors. A count of steps goes into both.
    """
    tensors = _tensors(state)
    in_record = {key: x for key, x in tensors.items() if key not in template and not is_dtensor(x)}
    entries = {key: state[key] for key in _RECORD_ENTRIES if key in state}
    record = {"keys": list(tensors), "tensors": to_cpu(in_record), "entries": entries | more}

    kept: StateDict = {kind: {} for kind in state["kept"]}
    for (kind, key), tensor in tensors.items():
        if (kind, key) not in in_record or key == STEPS_KEY:
            kept[kind][unwrapped_name(key)] = tensor
    for (kind, key), param in template.items():
        if (kind, key) not in tensors:
            kept.setdefault(kind, {})[unwrapped_name(key)] = _zeros_for(param)

    return {
        "names": [*state["names"], (record,)],
        "owner": state["owner"],
        "rounds": _without_optional_keys(state["rounds"]),
        "kept": kept,
    }


def _zeros_for(param: Tensor) -> Tensor:
    """Return a tensor into which DCP can read a value for each element of `param`."""
    device = param.device if is_dtensor(param) else "cpu"
    return torch.zeros_like(param, dtype=wide_dtype(param), device=device).contiguous()


def _without_optional_keys(rounds: StateDict) -> StateDict:
    """Return the part of the rounds' state that DCP finds in every checkpoint and new state."""
    rounds = dict(rounds)
    if "way" in rounds:
        rounds["way"] = {key: x for key, x in rounds["way"].items() if key not in OPTIONAL_KEYS}
    return rounds


def is_packed(state: StateDict) -> bool:
    """Return whether `state` is a result of `pack`, whose "names" end with the record."""
    return bool(state["names"]) and not isinstance(state["names"][-1], str)


def unpack(state: StateDict, optional: Collection[str] = ()) -> StateDict:
    """Return what `pack` was given, and any other state dict as it is.

    Raises UsageError if saved tensors were not read, except those of the kinds in `optional`.
    """
    if not is_packed(state):
        return state
    *names, (record,) = state["names"]
    tensors = _tensors(state)
    kept: StateDict = {}
    lost = {}
    for kind, key in record["keys"]:
        tensor = record["tensors"].get((kind, key), tensors.get((kind, unwrapped_name(key))))
        if tensor is not None:
            kept.setdefault(kind, {})[key] = tensor
        elif kind not in optional:
            lost[kind] = f"{kind!r} of {key!r}"
    if lost:
        refuse(
            "dropped_state",
            f"load_state_dict drops saved state that was not read, as {', '.join(lost.values())}: "
            "load it with the method that saved it, and save outside averaged_model()",
        )
    return {**state, **record["entries"], "names": names, "kept": kept}


def incomplete_mark(state: StateDict) -> StateDict:
    """Return the entry INCOMPLETE of `state`, if it has one, for a state that is made of it."""
    return {INCOMPLETE: {}} if INCOMPLETE in state else {}


def under_own_key(state: StateDict | None, place: Sequence[int]) -> StateDict:
    """Wrap what only `place`, [rank, size, ...], holds. DCP stores one rank's value for a key."""
    rank, size, *_ = place
    keys = map(str, range(rank, max(OWN_KEYS, size), size))
    return {**dict.fromkeys(keys), str(rank): (list(place), state)}


def from_own_key(saved: StateDict, place: Sequence[int]) -> StateDict:
    """Return what `under_own_key` was given in the same place, or else an empty dict."""
    saved_at, state = saved.get(str(place[0])) or ([], None)
    return state if state and saved_at == list(place) else {}


def unpack_shard(state: Any, place: Sequence[int]) -> Any:
    """Return the state for shard `place`, unless `state` is from the file of another shard."""
    keys = list(under_own_key(None, place))
    if not isinstance(state, dict) or list(state.get("shards", ())) != keys:
        return state
    if own := from_own_key(state["shards"], place):
        return state | own if state["shard"][1] == place[1] else state
    refuse(
        "dropped_state",
        f"the state was saved on {state['shard'][1]} shards and lacks those for {place[1]}, so "
        f"residuals and outer momentum are dropped. To keep them {USE_STATEFUL}",
    )
    return {**state, "kept": {}, "owner": None, "shard": place}


def _tensors(state: StateDict) -> dict[tuple[str, str], Tensor]:
    return {(kind, key): x for kind, each in state["kept"].items() for key, x in each.items()}
