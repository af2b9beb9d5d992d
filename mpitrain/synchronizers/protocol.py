"""The interfaces of transports and synchronizers."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

from torch import Tensor

from mpitrain.compressors import ByName, Compressor
from mpitrain.compressors.protocol import CompressorLike
from mpitrain.gradients.arena import Arena, Part
from mpitrain.synchronizers.rounds import JobGroup, Tools
from mpitrain.utils.protocols import Work
from mpitrain.utils.traits import Trait, Traits

CompressorOption = Compressor | ByName | None  # the `compressor` argument, once checked


class Transport(Protocol):
    """Averages the parts of buckets over the ranks: `BSP` or `CompressedTransport`.

    All ranks call `begin` once per backward pass, then `start` for each part in the same order.
    After `Work.wait`, the flat and contiguous `part.span` holds the input of `optimizer.step()`.
    """

    def begin(self, arena: Arena, adds: bool) -> None:
        """Begin a pass. `adds`: it accumulates onto the gradients of an earlier pass."""

    def start(self, part: Part) -> Work:
        """Launch the all-reduce of `part` without blocking."""

    def start_on(self, part: Part, values: Tensor) -> Work:
        """Launch the all-reduce of `values`, for a `part` that only describes their layout."""

    def scatter(self, part: Part) -> Work:
        """Launch the reduce-scatter, after which this rank's chunk of `part.bounds` is final."""

    def hold(self, parts: Sequence[Part]) -> None:
        """Prepare for an update of this rank's chunks of `parts`, which are parameters. Local."""

    def gather(self, part: Part) -> Work:
        """Launch the all-gather of the ranks' chunks."""


class Synchronizer(Protocol):
    """The options of a method, as a frozen value. For optional members see `SynchronizerTraits`.

    If the optimizer keeps master weights, a synchronizer of your own must update them too.
    """

    def rounds(self, tools: Tools, /) -> object:
        """Create the state of this method for an optimizer: a `Rounds`, or one with its members."""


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
    # The kinds of its per-parameter checkpoint state. "moves" are the residuals of the deltas.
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


def resolve_between(synchronizer: Any, size: int, node_count: int) -> Any:
    """Return `synchronizer` with "nodes" or "ranks" in place of between="auto".

    A node is a replica if the `size` ranks are on several nodes, and some of them share one.
    """
    if traits_of(synchronizer).between != "auto":
        return synchronizer
    return replace(synchronizer, between="nodes" if 1 < node_count < size else "ranks")
