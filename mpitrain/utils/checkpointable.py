"""Declares what a checkpoint asks of the objects that it saves and loads.

The state itself comes from the members that a user's object may have too:

    state_dict(), load_state_dict(state)    as in torch; a plain dict needs neither
    full_state_dict()                       replaces `state_dict` in a save. Collective
    collective_state = True                 that state is equal on all ranks, and is stored once

An object that needs more has `__checkpoint__()`, which returns a `Checkpointable`. All others get
its defaults. The functions at the end of this file are the only ones that probe an object.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple, Protocol, TypedDict

from torch import Tensor

StateDict = dict[str, Any]


class HasStateDict(Protocol):
    """All that a plain object needs. torch's checkpoints call it `Stateful`."""

    def state_dict(self) -> Any: ...
    def load_state_dict(self, state: Any, /) -> Any: ...


class CheckpointTraits(NamedTuple):
    """The facts that decide how an object is saved. The defaults describe a plain object."""

    # Of a method, or of an optimizer that has one:
    communicates: bool = False  # it has a `communication_state`
    ranks: int = 1  # how many must save it together; it keeps their parameters equal
    asynchronous: bool = False  # these ranks may be at different steps
    has_state: bool = False  # a resume without its state would train differently
    is_within_round: bool = False  # the replicas differ at present
    has_pieces: bool = False  # a node's ranks may divide its state; see `utils.pieces`

    # Of the argument `data`:
    replicated: bool = False  # ranks that step together have one position, which fits any number
    global_batch: int | None = None


class CommunicationState(TypedDict):
    """What an optimizer's method stores beside the optimizer's own state."""

    plan: StateDict  # equal on all ranks: the buckets, and under "method" the method's state
    rows: dict[str, Tensor]  # this rank's own, 1-d; other numbers of ranks load their mean


class TrainingState(Protocol):
    """The other objects that the program gave to `Checkpoints.load`."""

    def start(self) -> None:
        """Undo what the program has drawn from the random generators since the load."""

    def snapshot(self) -> Callable[[], None]:
        """Return a function that restores their present state."""

    def schedule(self) -> Any:
        """Return a value that changes when a scheduler steps."""


class Checkpointable(Protocol):
    """An object's part in a save and a load, in the order of the calls.

    Inherit from it, and override what differs from a plain object. A call is local unless it says
    otherwise. A checkpoint calls `__checkpoint__()` anew each time, so the result may change.
    """

    def checkpoint_traits(self) -> CheckpointTraits:
        return CheckpointTraits()

    # -- in a save and in a load -----------------------------------------------------------------

    def keeping_pieces(self) -> AbstractContextManager[None]:
        """Return a context in which divided state is given and taken in pieces."""
        return nullcontext()

    def finish_updates(self) -> None:
        """Complete an optimizer's pending updates, and its round of local steps. Collective."""
        return

    def restore_pieces(self) -> None:
        """Make divided state whole again at the end, for a later `state_dict()`. Collective."""
        return

    # -- in a save -------------------------------------------------------------------------------

    def pin_buckets(self) -> None:
        """Keep the present buckets, so that this run continues as a resumed one. Collective."""
        return

    def communication_state(self) -> CommunicationState:
        """Return what is stored for an optimizer that `communicates`, after its full state."""
        return {"plan": {}, "rows": {}}

    def common_position(self, state: StateDict, asynchronous: bool) -> StateDict | None:
        """Return the part of the `state` of `data` that must be equal on all ranks.

        asynchronous: Whether the ranks may be at different steps.
        """
        return None

    def check_saved(self, wait: Callable[[], None]) -> None:
        """Raise if `data` is known to resume wrongly, after `wait()` has completed the save."""
        return

    # -- in a load -------------------------------------------------------------------------------

    def follow_schedulers(self, objects: Sequence[object], is_complete: bool) -> None:
        """Tell an optimizer its schedulers and GradScaler, and whether it then knows all."""
        return

    def follow_training(self, training: TrainingState, scheduler: Any) -> None:
        """Tell `data` the other objects of the load, also if there is no checkpoint yet."""
        return

    def check_state(self, state: StateDict) -> None:
        """Raise Mismatch if `data` cannot load `state`. Nothing has been modified yet."""
        return

    def empty_shards(self, outline: StateDict) -> dict[Tensor, Tensor]:
        """Return a DTensor for each meta tensor of a collective state that is read in shards."""
        return {}

    def load_communication_state(self, state: CommunicationState) -> list[str]:
        """Load it after the optimizer's own state; return what is dropped, in words. Collective."""
        return []


class _Plain(Checkpointable):
    """Stands for any object without `__checkpoint__`."""


# -- the adapter ---------------------------------------------------------------------------------


def checkpointable(item: object) -> Checkpointable:
    """Return the part that `item`, which may be any object or None, takes in a checkpoint."""
    own: Callable[[], Checkpointable] = getattr(item, "__checkpoint__", _Plain)
    return own()


def traits_of(item: object) -> CheckpointTraits:
    return checkpointable(item).checkpoint_traits()


def is_stateful(item: object) -> bool:
    return hasattr(item, "state_dict") and hasattr(item, "load_state_dict")


def local_state(item: Any) -> Any:
    """Return an object's `state_dict()`, or a plain dict itself."""
    return item.state_dict() if hasattr(item, "state_dict") else item


def has_full_state(item: object) -> bool:
    return hasattr(item, "full_state_dict")


def is_collective(item: object) -> bool:
    """Return whether all ranks must call `item.full_state_dict()`, which is then equal on all."""
    return bool(getattr(item, "collective_state", False)) and has_full_state(item)


# Optimizers and schedulers need not derive from torch's, and may then lack some of their members.


def is_optimizer(item: object) -> bool:
    return hasattr(item, "param_groups")


def optimizer_slots(optimizer: object) -> Mapping[Any, Any]:
    """Return an optimizer's present state by parameter."""
    return getattr(optimizer, "state", {})


def optimizer_defaults(optimizer: object) -> Mapping[str, Any]:
    return getattr(optimizer, "defaults", {})


def inner_optimizer(optimizer: Any) -> Any:
    """Return the torch optimizer that a DistributedOptimizer wraps, and any other as it is."""
    return getattr(optimizer, "inner", optimizer)


def optimizer_of(scheduler: object) -> Any:
    return getattr(scheduler, "optimizer", None)


def last_epoch_of(scheduler: object) -> int | None:
    return getattr(scheduler, "last_epoch", None)
