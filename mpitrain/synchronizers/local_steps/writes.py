"""Keeps the program's writes out of the outer step, and weights at rest out of the exchange.

A delta holds the optimizer's updates, and whatever the program has written between the steps. The
outer momentum would apply a write several times, and a compressor would distort it. So before an
exchange, the ranks agree on what has happened to each parameter:

    nothing           It rests: it takes no outer step, and its momentum and residual wait.
    a write           The mean over the ranks that have written becomes its weights and its anchor.
                      It rests in this exchange, because its updates cannot be told from the write.
    repeated writes   From now on, each rank sums them up in a copy of the parameter. Their exact
                      mean is added to the anchor, and the updates take the outer step as usual.

A write may come with one to frozen weights, as when each replica merges its own adapter. So these
are averaged too, if they differ.

Writes in every round, such as a clamp in every step, would make a compressed exchange dense. Unless
they are large, they stay in the delta, divided by the factor by which the outer steps lengthen it.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any

import torch
from torch import Tensor

from mpitrain.comm.comparison import differing_names
from mpitrain.comm.replicas import average_tensors
from mpitrain.synchronizers.local_steps.outer_update import OuterUpdate
from mpitrain.synchronizers.local_steps.replica import Replica, wide_dtype
from mpitrain.synchronizers.local_steps.weight_samples import WeightSamples
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils.digests import sketch_digest
from mpitrain.utils.dtensors import by_sharding
from mpitrain.utils.subclasses import address_of

REPEAT_STEPS, REPEAT_ROUNDS = 64, 2  # a write is repeated if another follows within either
# A clamp takes back what the outer step has added to the updates. A write is large if it exceeds
# the largest update, as the outer steps lengthen it, by this factor.
LARGE = 3.0


class Turn(Enum):
    """Who may be changing the weights."""

    PROGRAM = auto()
    OPTIMIZER = auto()
    METHOD = auto()


class Writes:
    """For rounds of `every` steps. Only `settle` and `written_on_any_rank` communicate.

    `can_postpone`: an exchange need not wait for the GPU; see `Replica.postpone`.
    """

    def __init__(self, tools: Tools, outer: OuterUpdate, every: int, can_postpone: bool) -> None:
        self._can_postpone = can_postpone
        self._tools = tools
        self._outer = outer
        self._params = list(tools.params)  # master weights do not stand in for these
        self._window = max(REPEAT_ROUNDS, REPEAT_STEPS // every)  # in exchanges
        self._loaded: dict[str, Any] = {}
        self._is_evaluating = False
        self.anchorings = 0  # the exchanges in which a written parameter has got a new anchor
        self._reset()

    def _reset(self) -> None:
        self._samples = WeightSamples(self._params, ())
        self._turn = Turn.OPTIMIZER
        self._watched: list[int] = []
        self._just_sent: set[int] = set()  # in the last step; they have moved in this round
        self._quiet: dict[int, int] = {}  # by index: the exchanges after a recent write
        # By index: the sum of the repeated writes. In the program's turn, that minus the weights.
        self._sums: dict[int, Tensor] = {}

    def start(self, indices: Sequence[int]) -> None:
        """Watch the parameters that have just got their anchors."""
        self._reset()
        self.watch(indices)
        state, self._loaded = self._loaded, {}
        samples = self._samples
        samples.written.update(state.get("written", ()))
        samples.moved.update(state.get("moved", ()))
        self._just_sent.update(state.get("just_sent", ()))
        digests = (each for each in state.get("digests", ()) if each[0] in indices)
        samples.written.update(i for i, old in digests if sketch_digest(self._params[i]) != old)
        self._quiet = dict(state.get("quiet", ()))
        for index, values in state.get("sums", ()):
            if index in indices:
                self._sums[index] = self._zeros(index).copy_(values)
        self._add_weights(1)

    def watch(self, indices: Sequence[int]) -> None:
        """Take in parameters that have joined a fragment."""
        if list(indices) == self._watched:
            return
        tools = self._tools
        samples = WeightSamples(self._params, indices, tools.shards.whole, tools.mergeable)
        self._samples.read()
        samples.written, samples.moved = self._samples.written, self._samples.moved
        self._samples, self._watched = samples, list(indices)

    # -- between the exchanges -------------------------------------------------------------------

    def pass_to(self, turn: Turn) -> None:
        """Charge any change of the weights to the turn that ends now."""
        samples, ending = self._samples, self._turn
        if turn is ending:
            return
        self._turn = turn
        if ending is Turn.METHOD:
            samples.retake()
        elif ending is Turn.OPTIMIZER:
            samples.find_moves()
        elif not self._is_evaluating:
            samples.find_writes()
        if self._sums and Turn.PROGRAM in (ending, turn):
            self._add_weights(1 if ending is Turn.PROGRAM else -1)

    def end_step(self) -> None:
        """Send this step's findings to the host, which reads those of the previous step."""
        self._just_sent.clear()
        if self._samples.reads_late:
            self.pass_to(Turn.METHOD)
            self._samples.read(wait=False)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Ignore a block that puts the weights back as they were, or else ends the round."""
        self._find_latest_writes()
        self._is_evaluating = True
        try:
            yield
        finally:
            self._is_evaluating = False
            self._samples.retake()
            self.pass_to(Turn.PROGRAM)

    def _find_latest_writes(self) -> None:
        if self._turn is Turn.PROGRAM and not self._is_evaluating:
            self._samples.find_writes()

    @torch.no_grad()
    def _add_weights(self, sign: int) -> None:
        for index, total in self._sums.items():
            total.add_(self._params[index], alpha=sign)

    def _zeros(self, index: int) -> Tensor:
        param = self._params[index]
        with torch.inference_mode(False):
            return torch.zeros(param.shape, dtype=wide_dtype(param), device=param.device)

    # -- an exchange -----------------------------------------------------------------------------

    def needs_settling(self, indices: Collection[int]) -> bool:
        """Say whether anything but updates has happened to these parameters on this rank."""
        samples = self._samples
        if not (samples.reads_late and self._can_postpone and self._have_all_moved(indices)):
            samples.read()
        recent = samples.written.union(self._quiet)
        return not (self._have_all_moved(indices) and recent.isdisjoint(indices))

    def _have_all_moved(self, indices: Collection[int]) -> bool:
        return (self._samples.moved | self._samples.unsampled).issuperset(indices)

    def postponed(self, indices: Collection[int]) -> dict[int, Tensor]:
        """Return flags on the GPU for the deltas that may hold a write, and so must stay behind."""
        return self._samples.unread_writes(set(indices) - self._sums.keys())

    def forget(self, indices: Collection[int]) -> None:
        """Begin the next round of these parameters."""
        self._just_sent.update(self._samples.moved.intersection(indices))
        self._samples.forget(indices)

    @torch.no_grad()
    def settle(self, replicas: Sequence[Replica], factor: float, final: bool) -> set[int]:
        """Take the writes out of the deltas, and return the parameters that rest. Collective.

        `factor` is that of this rank's delta. `final`: the round ends early, and the weights are to
        stay as the program has written them, even if it does so in every step.
        """
        owners = {index: replica for replica in replicas for index in replica.indices}
        self._samples.read()
        gains = dict(zip(owners, self._outer.steady_gains(list(owners)), strict=True))
        writers, movers, large = self._count_ranks(
            owners,
            self._samples.written.__contains__,
            lambda index: self._has_moved(index, owners[index]),
            lambda index: not final and self._is_large(index, owners[index], gains[index]),
        )
        summed = [] if final else [index for index in owners if index in self._sums]
        whole = [i for i in owners if (writers[i] or i in self._sums) and i not in summed]
        exact = [i for i in summed if large[i] or writers[i] and not self._can_stay(i)]

        self._anchor_at_mean(whole, owners, writers)
        self._add_mean_to_anchors(exact, owners, factor)
        for index in self._distinct([index for index in summed if index not in exact]):
            gain = gains[index] if movers[index] else 1.0
            self._tools.params[index].sub_(self._sums[index], alpha=1 - 1 / gain)
        is_occasional = (writers[i] and self._quiet.get(i) != 0 for i in owners)
        if not final and any(is_occasional):  # an adapter may have been merged into frozen weights
            self._tools.average_others(self._watched)
        for index in () if final else owners:
            self._note_exchange(index, was_written=bool(writers[index]))
        return {index for index in owners if index in whole or not movers[index]}

    def written_on_any_rank(self, indices: Collection[int]) -> set[int]:
        """Return those of `indices` whose delta may hold a write. Collective."""
        samples = self._samples
        samples.read()
        (writers,) = self._count_ranks(sorted(indices), samples.written.__contains__)
        return {index for index in indices if writers[index] or index in self._sums}

    @contextmanager
    def kept(self, indices: Collection[int]) -> Iterator[None]:
        """Keep the writes through a block that resets these parameters to their anchors."""
        params, samples = self._tools.params, self._samples
        samples.read()
        written = samples.written.intersection(indices) - self._sums.keys()
        copies = {index: params[index].detach().clone() for index in written}
        summed = self._distinct([index for index in indices if index in self._sums])
        with torch.no_grad():
            for index in summed:
                params[index].sub_(self._sums[index])
            yield
            for index in summed:
                params[index].add_(self._sums[index])
            for index, copy in copies.items():
                params[index].copy_(copy)

    def _count_ranks(
        self, indices: Collection[int], *questions: Callable[[int], bool]
    ) -> list[dict[int, int]]:
        """Return, for each question, how many ranks affirm it for each index. Collective."""
        answers = [[question(index) for index in indices] for question in questions]
        counts = torch.tensor(answers, dtype=torch.int32, device="cpu")
        if indices:
            self._tools.comm.all_reduce(counts, "sum")
        return [dict(zip(indices, row, strict=True)) for row in counts.tolist()]

    def _has_moved(self, index: int, replica: Replica) -> bool:
        samples = self._samples
        if index in samples.moved or index in samples.unsampled or index in self._just_sent:
            return True
        if self._outer.leaves_deltas or index in samples.written or index in self._sums:
            return False
        # The sample misses an update of a few elements, or of only the master weights.
        return bool((self._own_delta(index, replica) != 0).any())

    def _is_large(self, index: int, replica: Replica, gain: float) -> bool:
        if index not in self._sums or not self._can_stay(index):
            return False
        writes = replica.piece_of(index, self._sums[index])
        if not writes.numel():
            return False
        updates = self._own_delta(index, replica).sub_(writes)
        return bool(writes.abs().amax() > LARGE * gain * updates.abs().amax())

    def _can_stay(self, index: int) -> bool:
        """Say whether the parameter is compressed, and was written in the last round too."""
        return index in self._tools.codecs and self._quiet[index] == 0

    def _own_delta(self, index: int, replica: Replica) -> Tensor:
        return replica.piece_of(index, self._tools.params[index]) - replica.anchor_of(index)

    def _anchor_at_mean(
        self, indices: list[int], owners: Mapping[int, Replica], writers: Mapping[int, int]
    ) -> None:
        """Give all ranks the mean weights of the `writers`, also as anchors. Collective."""
        if not indices:
            return
        self.anchorings += 1
        params, comm = self._tools.params, self._tools.comm
        digests = {str(index): sketch_digest(params[index]) for index in self._distinct(indices)}
        apart = sorted(map(int, differing_names(digests, comm)))  # a mean would round equal values
        for index in (index for index in apart if 0 < writers[index] < comm.size):
            is_writer = index in self._samples.written
            params[index].mul_(is_writer * comm.size / writers[index])
        self._average({index: params[index] for index in apart})
        for index in indices:
            owners[index].anchor_of(index).copy_(owners[index].piece_of(index, params[index]))

    def _add_mean_to_anchors(
        self, indices: list[int], owners: Mapping[int, Replica], factor: float
    ) -> None:
        """Replace this rank's summed writes by their mean, which the anchors get. Collective."""
        params, sums = self._tools.params, self._sums
        for index in self._distinct(indices):
            params[index].sub_(sums[index])
        self._average({index: sums[index].mul_(factor) for index in indices})
        for index in self._distinct(indices):
            params[index].add_(sums[index])
        for index in indices:
            owners[index].anchor_of(index).add_(owners[index].piece_of(index, sums[index]))

    def _average(self, tensors: Mapping[int, Tensor]) -> None:
        tools = self._tools
        for group in by_sharding(list(tensors), tools.shards.ids) if tensors else ():
            tools.meter.send(average_tensors([tensors[index] for index in group], tools.comm), 2)

    def _distinct(self, indices: list[int]) -> list[int]:
        """Leave out the parameters that have the memory of another, or none."""
        params = self._tools.params
        return list({address_of(params[i]): i for i in indices if params[i].numel()}.values())

    def _note_exchange(self, index: int, was_written: bool) -> None:
        """Begin or end the sum of a parameter's writes."""
        if index in self._sums:
            self._sums[index].zero_()
        elif was_written and index in self._quiet:
            self._sums[index] = self._zeros(index)
        if was_written:
            self._quiet[index] = 0
        elif index in self._quiet:
            self._quiet[index] += 1
            if self._quiet[index] >= self._window:
                del self._quiet[index]
                self._sums.pop(index, None)

    # -- saving and loading ----------------------------------------------------------------------

    def has_writes(self) -> bool:
        """Say whether the coming exchanges depend on writes that have happened."""
        self._find_latest_writes()
        self._samples.read()
        loaded = self._loaded.get("written") or self._loaded.get("quiet")
        return bool(self._samples.written or self._quiet or loaded)

    @torch.no_grad()
    def state_dict(self) -> dict[str, Any]:
        """Return what a resume within a round needs."""
        if self._loaded:
            return self._loaded
        self._find_latest_writes()
        self._samples.read()
        is_open = self._turn is Turn.PROGRAM
        own_weights = [] if self._is_evaluating else self._watched
        return {
            # They show a write between the load and the next step.
            "digests": [(index, sketch_digest(self._params[index])) for index in own_weights],
            "written": sorted(self._samples.written),
            "moved": sorted(self._samples.moved),
            "just_sent": sorted(self._just_sent),
            "quiet": sorted(self._quiet.items()),
            "sums": [(i, x if is_open else x - self._params[i]) for i, x in self._sums.items()],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Stop watching, and keep `state` for `start`."""
        self._reset()
        self._loaded = state
