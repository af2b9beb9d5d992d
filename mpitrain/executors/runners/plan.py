"""A Plan: an Algorithm bound to a length, a dtype and an op, ready to run many times.

It knows neither an address nor a communicator, so one Plan serves every buffer of its length; the
runners (`python`, `native`) bring both. Making one is local and takes microseconds a round: keep
it.

What the executors promise for an op, and this file decides:

- mean of float32, float64, complex: the folds that complete a sum divide it by the number of ranks,
  a true division after the addition, before anyone sends it on.
- mean of float16, bfloat16: every contribution is multiplied by 1/size in float32 and rounded once
  before the first round (`prescale`), so that it does not overflow if the mean does not.
- 16-bit floats fold in float32 and are rounded once, to nearest even, per Fold of the plan; Folds
  of one round into one span are one Fold with several sources.
- mean over one rank leaves the buffer as it is.

Long messages travel in pieces, and a Fold waits for its own pieces only (`Fold.after`), so that
folding overlaps the transfer. Both ends cut alike: a cut depends on the span's length alone.
"""

from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import NamedTuple

from mpitrain.collectives.complete import last_folds
from mpitrain.collectives.step import Fold as FoldStep
from mpitrain.collectives.step import Send, chunk_bounds
from mpitrain.executors.runners.dtypes import Dtype, check_op

PIECE = 4 << 20    # bytes: longer messages are cut, into pieces of at most so many
LEAST = 1 << 20    # bytes of a piece on slow links, see `piece_on`
ANSWER = 6e-3      # seconds that a piece may take; at 10 Gbit/s PIECE takes 5 at times
PIECES = 512       # of a message: testing more of them would cost more than it saves
LONGEST = 1 << 29  # bytes: no piece is longer, whatever their number, for MPI counts are C ints
ALIGN = 64         # bytes: folds' sources begin, and messages are cut, at its multiples


class Message(NamedTuple):
    """One MPI message of a round; offset and nbytes in bytes, in the buffer or in scratch."""

    peer: int
    scratch: bool
    offset: int
    nbytes: int


class Fold(NamedTuple):
    """Combine `count` elements at buffer byte `target` with those at the scratch bytes `sources`.

    It may run once the first `after` messages of its round, receives before sends, have ended and
    the folds listed before it have run.
    """

    target: int
    count: int
    sources: tuple
    divide: bool
    after: int


class Round(NamedTuple):
    """What is posted together, receives first, and the folds, which run in the order listed."""

    receives: tuple
    sends: tuple
    folds: tuple


@dataclass(frozen=True, eq=False)
class Plan:
    """What one rank sends, receives and folds; immutable, without addresses."""

    shared = False      # it moves by messages; a node's Exchange by shared slots
    rests = property(lambda self: not self.rounds)  # else others need this rank once it has begun
    algorithm: str
    collective: str
    rank: int
    size: int
    dtype: Dtype
    op: str | None      # None where nothing is folded
    bounds: tuple       # of the chunks, in elements
    rounds: tuple       # of Round
    prescale: bool      # multiply the whole buffer by 1/size before the first round
    out_of_place: bool = False  # the buffer is a table of blocks, see `all_to_all_plan`

    @property
    def count(self):
        """Elements of the buffer."""
        return self.bounds[-1]

    @property
    def nbytes(self):
        """Bytes of the buffer."""
        return self.bounds[-1] * self.dtype.itemsize

    @property
    def scratch_nbytes(self):
        """Bytes of scratch that a run needs: what the greediest round receives to fold."""
        return max((message.offset + message.nbytes for steps in self.rounds
                    for message in steps.receives if message.scratch), default=0)


def make_plan(algorithm, rank, size, count, dtype, op=None, bounds=None, nodes=None, root=0,
              piece=PIECE):
    """Bind `algorithm` (a row of collectives.TABLE) to a buffer of `count` elements. Local.

    bounds: offsets in elements of the chunks where they are not chunk_bounds(count, chunks), as in
    the v-forms; count is then ignored. piece: bytes after which a message is cut, a multiple of 64.
    Raises UsageError if `op` does not reduce `dtype`.
    """
    if op is not None:
        check_op(op, dtype)
    if bounds is None:
        bounds = chunk_bounds(count, algorithm.chunks(size, nodes))
    if size == 1:
        return Plan(algorithm.name, algorithm.collective, rank, size, dtype, op, tuple(bounds),
                    (), False)
    steps = algorithm.rounds(rank, size, nodes=nodes, root=root)
    scaled = op == "mean" and dtype.kind == "half"
    complete = {}
    if op == "mean" and not scaled:
        complete = _complete(steps, algorithm.owned(rank, size, nodes=nodes, root=root))
    rounds = tuple(_bind(round_, complete.get(number, {}), bounds, dtype.itemsize, piece)
                   for number, round_ in enumerate(steps))
    return Plan(algorithm.name, algorithm.collective, rank, size, dtype, op, tuple(bounds), rounds,
                scaled)


def all_to_all_plan(rank, sent, received, dtype, piece=PIECE):
    """Return the Plan that sends `sent[r]` bytes to each rank r, and receives `received[r]`.

    All messages are posted at once, which with many ranks floods the network. Its buffer is the
    table of native/slots.h, a message's offset is in its peer's block, and the runner copies the
    rank's own block.
    """
    size = len(sent)

    def messages(nbytes, direction):
        peers = [(rank + direction * distance) % size for distance in range(1, size)]
        spans = [_Span(peer, 0, nbytes[peer], _piece(nbytes[peer], piece)) for peer in peers]
        return tuple(_messages(spans).values())

    rounds = (Round(messages(received, -1), messages(sent, 1), ()),)
    return Plan("direct", "all_to_all", rank, size, dtype, None, (0,), rounds, False, True)


def _complete(steps, owned):
    """Return {round: {step: [(lo, hi), ...]}}: the chunks whose sum that fold completes."""
    spans = {}
    for number, step, lo, hi in last_folds(steps, owned):
        spans.setdefault(number, {}).setdefault(step, []).append((lo, hi))
    return spans


class _Span(NamedTuple):
    """A step that is not empty: its bytes in the buffer; for a Fold, where it lands in scratch."""

    peer: int
    begin: int
    end: int
    piece: int           # bytes of the messages that it is cut into
    scratch: int | None = None
    divided: tuple = ()  # of (begin, end): the bytes whose sum this Fold completes


def _bind(steps, complete, bounds, itemsize, piece):
    """Return the Round of one round's steps; `complete`: {step: spans of chunks to divide}."""
    sends, receives = [], []
    scratch = 0
    for number, step in enumerate(steps):
        begin, end = bounds[step.lo] * itemsize, bounds[step.hi] * itemsize
        if begin == end:
            continue
        span = _Span(step.peer, begin, end, _piece(end - begin, piece))
        if isinstance(step, Send):
            sends.append(span)
        elif isinstance(step, FoldStep):
            divided = tuple((bounds[lo] * itemsize, bounds[hi] * itemsize)
                            for lo, hi in complete.get(number, ()))
            receives.append(span._replace(scratch=scratch, divided=divided))
            scratch += -(-(end - begin) // ALIGN) * ALIGN
        else:
            receives.append(span)
    received, sent = _messages(receives), _messages(sends)
    order = {key: place for place, key in enumerate((*received, *sent), 1)}
    folds = [fold for group in _groups(receives)
             for fold in _folds(group, sends, order, itemsize)]
    return Round(tuple(received.values()), tuple(sent.values()), tuple(folds))


def piece_on(beta):
    """Return the bytes after which messages are cut where a byte takes `beta` s between nodes.

    MPICH over TCP answers a long message's request to be sent between two others, so that a piece
    should take milliseconds only; at 10 Gbit/s, pieces below PIECE gain nothing.
    With Open MPI no difference was seen. Nor do these help: to send before receiving, one bucket
    under way and not two, settings of UCX (UCX_TCP_PUT_ENABLE, UCX_RNDV_SCHEME, socket buffers).
    """
    piece = PIECE
    while piece > LEAST and beta * piece > ANSWER:
        piece //= 2
    return piece


def _piece(nbytes, piece):
    """Return the bytes of a piece of a message of `nbytes`: alike at both ends."""
    return min(LONGEST, max(piece, -(-nbytes // (PIECES * ALIGN)) * ALIGN))


def _messages(spans):
    """Return {(span, piece number): Message}; the first pieces of all spans come first."""
    pieces = sorted((number, place) for place, span in enumerate(spans)
                    for number in range(-(-(span.end - span.begin) // span.piece)))
    messages = {}
    for number, place in pieces:
        span = spans[place]
        start = number * span.piece
        base = span.begin if span.scratch is None else span.scratch
        messages[span, number] = Message(span.peer, span.scratch is not None, base + start,
                                         min(span.piece, span.end - span.begin - start))
    return messages


def _groups(receives):
    """Split the Folds among `receives` into runs of one span: each run is one Fold of the plan."""
    folds = [span for span in receives if span.scratch is not None]
    return [list(group) for _, group in groupby(folds, key=lambda span: (span.begin, span.end))]


def _folds(group, sends, order, itemsize):
    """Return the Folds of one span: cut where pieces end and where complete sums begin or end.

    order: (span, piece number) -> the place of that message in the round, from 1.
    """
    _, begin, end, piece, *_ = group[0]
    divided = [span for fold in group for span in fold.divided]
    cuts = {begin, end, *range(begin, end, piece), *(edge for span in divided for edge in span)}
    folds = []
    for start, stop in pairwise(sorted(cuts)):
        after = [order[span, (start - begin) // piece] for span in group]
        after += [order[span, (min(stop, span.end) - 1 - span.begin) // span.piece]
                  for span in sends if span.begin < stop and start < span.end]
        folds.append(Fold(start, (stop - start) // itemsize,
                          tuple(span.scratch + start - begin for span in group),
                          any(lo <= start and stop <= hi for lo, hi in divided), max(after)))
    return folds
