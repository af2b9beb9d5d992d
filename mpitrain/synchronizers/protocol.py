"""The interfaces of transports and synchronizers."""

from collections.abc import Sequence
from typing import Protocol

from mpitrain.compressors import ByName, Compressor
from mpitrain.gradients.arena import Arena, Part
from mpitrain.synchronizers.rounds import Rounds, Tools
from mpitrain.utils.protocols import Work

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

    def scatter(self, part: Part) -> Work:
        """Launch the reduce-scatter, after which this rank's chunk of `part.bounds` is final."""

    def hold(self, parts: Sequence[Part]) -> None:
        """Prepare for an update of this rank's chunks of `parts`, which are parameters. Local."""

    def gather(self, part: Part) -> Work:
        """Launch the all-gather of the ranks' chunks."""


class Synchronizer(Protocol):
    """The options of a synchronization method, as a frozen value.

    Optional members:

        check(size, compressor)   raises UsageError if it cannot work with these
        default_compressor        the compressor to use if the program gives none
        check_optimizer(inner)    raises UsageError if it cannot work with the wrapped optimizer
        codec                     the compressor that it applies itself, in `step()`; the gradients
                                  of a warm-up stay dense
        sends_gradients = True    it sends gradients instead of parameter deltas
        keeps                     names of its per-parameter checkpoint state; by default
                                  ("moves",), the error-feedback residuals of the deltas
    """

    def rounds(self, tools: Tools) -> Rounds:
        """Create the state of this method for an optimizer."""
