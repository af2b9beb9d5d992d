"""Defines the interface that a gradient compressor implements."""

from collections.abc import Callable, Generator, MutableMapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from torch import Tensor


class RankContext(NamedTuple):
    """Identifies one exchange. All fields except `rank` are equal on all ranks."""

    rank: int
    size: int
    turn: int = 0  # optimizer steps so far
    place: int = 0  # offset of the values in their flat gradient buffer
    scale: float = 1.0  # loss scale
    reproducible: bool = False  # whether the order of summation must not depend on the buckets

    def seed(self, number: int = 0) -> int:
        """Return a 32-bit seed for this step, offset and `number`, equal on all ranks."""
        seed = 0
        for part in (self.turn, self.place, number):
            seed = (seed ^ part) * 0x9E3779B1 & 0xFFFFFFFF
            seed ^= seed >> 15
        return seed


@dataclass(frozen=True)
class Segment:
    """One parameter's gradient within a flat bucket: `values[begin:end]`."""

    begin: int
    end: int
    rows: int = 1  # when viewed as a matrix; 1 for a vector
    # The compressor's state for this parameter, which persists between steps.
    notes: MutableMapping[str, Tensor] = field(default_factory=dict, compare=False)
    used: bool = field(default=True, compare=False)  # whether this rank has a gradient for it


class Request(NamedTuple):
    """A collective that an exchange yields. The `yield` evaluates to the flat result.

    `message` has the same length on all ranks. "all_to_all" and "all_gather" take one row per rank.
    "all_reduce" averages in place. "broadcast" sends the message of rank `peer`. "swap" takes two
    halves, sends the first to `peer` and returns the first half of the peer's message.
    """

    collective: str
    message: Tensor
    peer: int = 0


ExchangeSteps = Generator[Request, Tensor, None]
Segments = Sequence[Segment]
Residual = Tensor | None  # receives the compression error; None without error feedback


class Codec(Protocol):
    """Converts between flat tensors and uint8 messages."""

    def length(self, count: int) -> int:
        """Return the message size in bytes for `count` values, a multiple of 8."""

    def encode(self, values: Tensor, message: Tensor, left: Residual) -> None:
        """Encode `values` into `message`, and write the residual to `left` unless it is None."""

    def sum(self, messages: Tensor, total: Tensor) -> None:
        """Decode the rows of `messages` and write their sum, added in row order, to `total`."""


class Compressor(Codec, Protocol):
    """A codec together with the exchange that averages its messages over the ranks.

    A compressor is a frozen value without state. Parameters with equal compressors share buckets.
    A compressor with its own `talk` may omit `length`, `encode` and `sum`; gossip then rejects it.

    Optional members:

    - `answer`: the compressor for the averaged values, if it is a different one.
    - `drawn(seed)`: returns a copy with its own random stream.
    - `prepare(values, segments, ctx)`: modifies gradients before the residual is added.
    - `small`: the compressor for small tensors, which are otherwise sent uncompressed.
    - `phases(size)`: returns the number of collectives in one exchange, if it can exceed 2.
    - `absolute = True`: it needs the loss scale even without error feedback.
    - `moves = False`: it is for gradients only, not for parameter deltas.
    - `once = True`: it needs all gradients of a step at once, so its results cannot be accumulated.
    - `notes`: the names that it stores in `Segment.notes`, for checkpoints.
    - `node_split`: allows its exchange to run between nodes only, with each node as one rank. The
      ranks of a node divide a bucket into whole "tensors", or into "elements" at multiples of
      `unit`. Its `talk` must not keep notes. None keeps the exchange flat. The default is
      "elements" for `two_step`, "tensors" for `gathered`, and None for any other `talk`.

    Attributes:
        unit: Buckets are split between ranks at multiples of this many elements.
        feedback: Whether the residual is added to the next step's values (error feedback).
        talk: The generator `talk(compressor, values, residual, segments, ctx)`. It yields a
            `Request` for each collective, and leaves the average in `values` and this rank's unsent
            part in `residual`. `exchange.two_step` and `exchange.gathered` fit most codecs.
    """

    unit: int
    feedback: bool
    talk: Callable[[Any, Tensor, Residual, Segments, RankContext], ExchangeSteps]
