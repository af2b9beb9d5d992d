"""What a synchronizer is, and what it may declare. `rounds` has its part in the training."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

from mpitrain.compressors import ByName, Compressor
from mpitrain.compressors.protocol import CompressorLike
from mpitrain.errors import UsageError
from mpitrain.synchronizers.rounds import JobGroup, Rounds, Tools
from mpitrain.utils.traits import Trait, Traits

CompressorOption = Compressor | ByName | None  # the `compressor` argument, once checked


class Synchronizer(Protocol):
    """The options of a method, as a frozen value. For optional members see `SynchronizerTraits`.

    docs/local-sgd.md has a complete example. Rounds that write to the weights without a
    `LocalMethod` must also update the master weights, if the optimizer keeps any.
    """

    def rounds(self, tools: Tools, /) -> Rounds:
        """Create the state of this method for an optimizer. Collective."""


if TYPE_CHECKING:  # mypy takes a dict of names and objects for a dict[str, object]
    CompressorArgument = str | CompressorLike | Mapping[str, object] | ByName | None
    SynchronizerArgument = str | Synchronizer
else:  # LightningCLI reads annotations, and builds any class of a YAML file only for `Any`
    CompressorArgument = SynchronizerArgument = Any


class SynchronizerTraits(Traits):
    """What a synchronizer may declare, each as an attribute or a method of that name."""

    # It decides when the optimizer steps, which needs DistributedOptimizer. None: see its rounds.
    replaces_step = Trait[bool | None](None)
    sends_gradients = Trait(False)  # instead of parameter deltas
    own_pace = Trait(False)  # ranks make different numbers of steps
    # Every rank waits for all others when it sends, as NCCL requires.
    waits_for_all_ranks = Trait(True, derive=lambda traits: not traits.own_pace)
    # The ranks of a node may average exactly before they compress.
    supports_hierarchy = Trait(True, derive=lambda traits: traits.waits_for_all_ranks)
    same_order = Trait(True)  # of collectives on all ranks, as gloo requires
    # With "nodes" or a SharedRun, backward averages gradients within each node or job.
    # A dataclass may have "auto" in this field, which `resolve_between` replaces.
    between = Trait[str | JobGroup]("ranks")
    # Under FSDP2, the ranks of each shard may run it without regard to the other shards.
    supports_shards = Trait(
        True, derive=lambda traits: traits.same_order and traits.between in ("ranks", "auto")
    )
    # All phases of an exchange are to run during one step; see `Pipeline.continue_in_background`.
    background_exchange = Trait(False)
    start = Trait(0)  # initial steps that average gradients
    # The kinds of per-parameter checkpoint state that it uses, beside those that its rounds
    # register at once. "moves" are the residuals of the deltas.
    state_kinds = Trait[Sequence[str]](("moves",))
    # A save clears the residuals of the deltas, and leaves state divided as with `keep_divided`.
    lean_state = Trait(False)
    default_compressor = Trait[Compressor | None](None)  # if the program gives none
    codec = Trait[Compressor | None](None)  # that it applies itself; a warm-up stays dense
    # These two raise UsageError for what it cannot work with.
    check = Trait[Callable[[int, CompressorOption], None]](lambda size, compressor: None)
    check_optimizer = Trait[Callable[[Any], None]](lambda optimizer: None)


def traits_of(synchronizer: Synchronizer | None) -> SynchronizerTraits:
    """Return the traits of `synchronizer`. None, which stands for "bsp", has the defaults."""
    return SynchronizerTraits(synchronizer)


def create_rounds(synchronizer: Synchronizer, tools: Tools) -> Rounds:
    """Return the rounds of `synchronizer`; raise UsageError if they are no `Rounds`. Collective."""
    rounds = synchronizer.rounds(tools)
    if not isinstance(rounds, Rounds) or hasattr(rounds, "level"):  # nothing would read it
        raise UsageError(
            f"synchronizer={synchronizer!r}: its rounds() must return a subclass of "
            "mpitrain.synchronizers.rounds.Rounds, whose `in_sync` (not `level`) says whether all "
            "ranks have the same model"
        )
    return rounds


def resolve_between(synchronizer: Any, size: int, node_count: int) -> Any:
    """Return `synchronizer` with "nodes" or "ranks" in place of between="auto".

    A node is a replica if the `size` ranks are on several nodes, and some of them share one.
    """
    if traits_of(synchronizer).between != "auto":
        return synchronizer
    return replace(synchronizer, between="nodes" if 1 < node_count < size else "ranks")
