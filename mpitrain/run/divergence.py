"""Finds the first step that has left weights which are not finite, and says whose fault it was.

The weights decide, so a step that was skipped is no divergence, whatever its loss. The logged
values only tell the rank. No step waits for the GPU: a rank looks at its samples every few steps,
and asks the others for a check if one is bad.
"""

from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor

from mpitrain.run.data import RunData
from mpitrain.run.metrics import LoggedValues
from mpitrain.run.weights import WeightProbe, WeightSample, check_finite, digest_of
from mpitrain.utils.gpu_streams import HostCopy
from mpitrain.utils.protocols import Group

MOST_SAMPLES = 32  # that wait for a look, as in a loop with many steps for each batch
SHOWN = 8  # samples or ranks in a message


class Update(NamedTuple):
    """An optimizer step. Batches are numbered over the whole run."""

    step: int
    first_batch: int
    last_batch: int

    @property
    def batches(self) -> range:
        return range(self.first_batch, self.last_batch + 1)


class WeightWatch:
    """Samples the weights after each update. All calls are local.

    Args:
        is_deferred: An update is complete only after the next forward, so it is sampled then.
    """

    def __init__(self, probe: WeightProbe, is_deferred: bool) -> None:
        self._probe = probe
        self._is_deferred = is_deferred
        self._samples: list[tuple[tuple[int, int, int], WeightSample]] = []
        self._in_flight: deque[tuple[list[Any], list[HostCopy]]] = deque()  # samples, and verdicts
        self._unsampled: tuple[int, int, int] | None = None
        self._first_bad: Update | None = None
        self._latest = probe.take()

    def before_update(self) -> None:
        if self._unsampled is not None:
            self._sample(self._unsampled)

    def after_update(self, update: tuple[int, int, int]) -> None:
        """`update` has the fields of an `Update`."""
        if self._is_deferred:
            self._unsampled = update
        else:
            self._sample(update)

    def _sample(self, update: tuple[int, int, int]) -> None:
        self._unsampled = None
        self._latest = self._probe.take()
        self._samples.append((update, self._latest))
        if len(self._samples) >= MOST_SAMPLES:
            self.look()

    def look(self) -> bool:
        """Return whether a sample is known to be bad, without waiting for a GPU."""
        samples, self._samples = self._samples, []
        if samples and self._first_bad is None:
            verdicts = check_finite(samples[-1][1])  # a NaN stays in the weights
            copies = [HostCopy(x) for x in verdicts if isinstance(x, Tensor)]
            if not all(x for x in verdicts if not isinstance(x, Tensor)):
                self._first_bad = self._find_first_bad(samples)
            elif copies:
                self._in_flight.append((samples, copies))
        while self._in_flight and all(copy.is_ready() for copy in self._in_flight[0][1]):
            if all(copy.result() for copy in self._in_flight[0][1]):
                self._in_flight.popleft()
            else:
                self._first_bad = self._find_first_bad([])
        return self._first_bad is not None

    def confirm(self, present: Update) -> Update | None:
        """Return the first bad update if the weights are bad now, at `present`. It waits."""
        if self._is_deferred or self._probe.has_other_parameters():
            self._probe.refresh()
        self._latest = self._probe.take()
        if all(check_finite(self._latest)):  # the program may have repaired them
            self._in_flight.clear()
            self._first_bad = None
        elif self._first_bad is None:
            latest = self._unsampled or present, self._latest
            self._first_bad = self._find_first_bad([*self._samples, latest])
        self._samples, self._unsampled = [], None
        return self._first_bad

    def is_unchanged(self) -> bool:
        """Return whether the weights are known to be those of the last update or `confirm`."""
        return self._unsampled is None and digest_of(self._probe.take()) == digest_of(self._latest)

    def _find_first_bad(self, newest: list[Any]) -> Update:
        samples = [each for older, _ in self._in_flight for each in older] + newest
        self._in_flight.clear()
        return next(Update(*update) for update, sample in samples if not all(check_finite(sample)))


class Divergence(NamedTuple):
    """The first bad update of all ranks.

    Attributes:
        places: The epoch, and the index in it, of each of its batches.
        ranks: Those that have caused it; all if nothing sets one apart.
        samples: Those of these ranks.
    """

    update: Update
    places: list[tuple[int, int]]
    ranks: list[int]
    samples: list[int]
    text: str

    def as_row(self) -> dict[str, Any]:
        """Return its fields in metrics.jsonl."""
        names = {"batches": self.places, "ranks": self.ranks, "samples": self.samples}
        return {"bad_step": self.update.step, **names, "why": self.text}


def diagnose(comm: Group, own: Update | None, data: RunData, values: LoggedValues) -> Divergence:
    """Return the same Divergence on all ranks. `own`: This rank's first bad update. Collective."""
    update = min(each for each in comm.all_gather_object(own) if each is not None)
    numbers = [number for number in update.batches if number not in data.skipped]
    batches = [batch for batch in map(data.locate, numbers) if batch is not None]
    own_samples = [index for _, _, samples in batches for index in samples]
    by_rank = comm.all_gather_object((own == update, values.find_bad(update.batches), own_samples))
    has_bad_weights, bad_values, samples_by_rank = zip(*by_rank, strict=True)

    logged = [rank for rank in range(comm.size) if bad_values[rank]]
    ranks = logged or [rank for rank in range(comm.size) if has_bad_weights[rank]]
    samples = [index for rank in ranks for index in samples_by_rank[rank]]
    places = comm.broadcast_object([(epoch, index) for epoch, index, _ in batches], ranks[0])

    text = f"step {update.step} has left NaN or infinity in the weights"
    if logged:
        name, value = next(iter(bad_values[logged[0]].items()))
        text += f": {_name_ranks(logged)} logged {name}={value}"
    elif len(ranks) < comm.size:
        text += f" of {_name_ranks(ranks)}"
    elif comm.size > 1:
        text += " of all ranks, none of which logged such a value"
    if places:
        (epoch, first), (_, last) = places[0], places[-1]
        which = f"batch {first}" if len(places) == 1 else f"batches {first} to {last}"
        text += f", in {which} of epoch {epoch}"
    if samples:
        text += f", with the samples {_abbreviate(samples)}"
    return Divergence(update, places, ranks, samples, text)


def _name_ranks(ranks: Sequence[int]) -> str:
    return f"rank{'s' * (len(ranks) > 1)} {_abbreviate(ranks)}"


def _abbreviate(numbers: Sequence[int]) -> str:
    rest = len(numbers) - SHOWN
    return ", ".join(map(str, numbers[:SHOWN])) + (f" and {rest} more" if rest > 0 else "")
