"""Declares how a method's state dicts differ between whole parameters and FSDP2's shards."""

from collections.abc import Sequence
from typing import Any, Protocol

from torch import Tensor

from mpitrain.errors import UsageError
from mpitrain.optim.method.dcp_state import StateDict
from mpitrain.optim.method.method_state import MethodState


class StateFormat(Protocol):
    """Converts between what `MethodState` collects and loads, and what a program stores."""

    place: Sequence[int]  # the number of this rank's shard, and their count; empty without shards
    origin: Sequence[int]  # see `fsdp_checkpoint.own_stages`

    def for_this_rank(self, own: StateDict, state: MethodState, **more: Any) -> StateDict:
        """Return the result of `state_dict`, with the entries of `more`. Local."""

    def for_any_ranks(self, own: StateDict) -> StateDict:
        """Return the result of `full_state_dict`, from state that is averaged. Collective."""

    def own_part(self, stored: StateDict, state: MethodState) -> StateDict:
        """Return what this rank loads of either result. Collective."""

    def from_dcp_entry(self, entry: StateDict) -> StateDict:
        """Return a state dict for what `dcp_reader` has read."""

    def empty_shards(self, outline: StateDict) -> dict[Tensor, Tensor]:
        """Return the DTensors into which a checkpoint reads the meta tensors of `outline`."""


class WholeFormat:
    """Every rank has whole parameters, so averaged state is the same on any number of ranks."""

    place: Sequence[int] = ()
    origin: Sequence[int] = ()

    def for_this_rank(self, own: StateDict, state: MethodState, **more: Any) -> StateDict:
        return state.pack(own, **more)

    def for_any_ranks(self, own: StateDict) -> StateDict:
        return own

    def own_part(self, stored: StateDict, state: MethodState) -> StateDict:
        check_state_dict(stored, self.place)
        return stored

    def from_dcp_entry(self, entry: StateDict) -> StateDict:
        return entry

    def empty_shards(self, outline: StateDict) -> dict[Tensor, Tensor]:
        return {}


def check_state_dict(stored: object, place: Sequence[int]) -> None:
    """Raise UsageError unless `stored` is a method's state dict that the shard `place` can load."""
    if not isinstance(stored, dict) or not {"names", "kept"} <= stored.keys():
        raise UsageError(f"{stored!r:.60} is not the state dict of a registered method")
    if (shard := stored.get("shard", place)) != place:
        raise UsageError(
            f"this state_dict() is of shard {shard[0]} of {shard[1]}, which this rank does not "
            "hold: save one on each rank, or save with mt.Checkpoints"
        )
