"""The exchanges of `Gossip`: x_i += sum over the senders j of weight * (x_j - x_i).

With overlap, x_i and x_j are the values as sent, and later steps stay on top (D-PSGD). Variants:

push-sum    If ranks receive more or less than they give, each also mixes a scalar weight, and its
            model is sum / weight. All ranks know the graph, so the weights are not sent. An
            optimizer step changes the model and the sum by the same amount.
compressed  Both ends of a link keep an estimate of the sender's parameters, and the difference to
            it is sent (CHOCO). What is lost is part of the next difference: no residual is needed.
no waiting  Ranks run the same exchanges, each at its own pace (AD-PSGD). Both ends change by the
            same amount, so the mean is preserved. Slow ranks catch up before a synchronization.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Any, NamedTuple

import torch

from mpitrain.compressors import Compressor, RankContext
from mpitrain.compressors.protocol import traits_of
from mpitrain.gradients.arena import Part
from mpitrain.synchronizers.decentralized import topology
from mpitrain.synchronizers.local_steps.events import BARRIER, END_ROUND, SEND, UNFREEZE, Event
from mpitrain.synchronizers.local_steps.local_base import LocalMethod
from mpitrain.synchronizers.local_steps.rank_status import Summary
from mpitrain.synchronizers.local_steps.replica import Flats, Replica, clone, trainable, wait
from mpitrain.synchronizers.rounds import Tools
from mpitrain.transports.compressed import bucket_compressor, tensor_bounds
from mpitrain.utils.protocols import Work

ROUND_EXCHANGES = 16  # between two control all-reduces, for which all ranks wait
ASYNC_ROUND_STEPS = 64  # the same with waits=False
LOSSY_ERROR = 0.1  # a compressor with a larger `relative_error` gets LOSSY_CONSENSUS
LOSSY_CONSENSUS = 0.04  # with 1 % of the values sent, 0.08 diverges on 8 ranks ("exponential")


class Message(NamedTuple):
    part: Part
    pair: torch.Tensor  # (2n,) values or encoded bytes: this rank's, then the peer's
    work: Work
    in_weight: float  # of the received values, which are added; 0 if there are none
    out_weight: float  # of the sent values, which are subtracted
    estimates: tuple[torch.Tensor, torch.Tensor] | None  # of this rank, and of the peer


class _MixingTerms(NamedTuple):
    """A message changes its part by in_weight * received - out_weight * own."""

    own: torch.Tensor
    received: torch.Tensor
    in_weight: float
    out_weight: float


class GossipMixing(LocalMethod):
    """Exchange k uses `links(k)`, which repeat after `period`. The rest is as in `Gossip`.

    `edges` are those of the first exchange. Graphs that need push-sum have no others.
    `all_links` are this rank's possible links, if `links` picks among them at random.
    """

    writes_weights = True

    def __init__(
        self,
        tools: Tools,
        edges: list[topology.Edge],
        links: Callable[[int], list[topology.Link]],
        period: int,
        every: int,
        overlap: bool,
        consensus: float | None,
        waits: bool,
        all_links: Sequence[topology.Link] = (),
    ) -> None:
        self._tools, self._links, self._every = tools, links, every
        self._all_links = all_links or [link for turn in range(period) for link in links(turn)]
        self._overlap, self._consensus, self.lockstep = overlap, consensus, waits
        self._rank, self._size = tools.comm.rank, tools.comm.size
        self._channel = tools.open_channel("gossip")
        self._count_channel = None if waits else tools.open_channel("exchanges")
        self._steps = self._exchanges = self._age = 0  # the age is the steps since an exchange
        self._in_flight: list[Message] = []
        self._buffers: dict[tuple[int, int], torch.Tensor] = {}  # by matching and part
        self._estimates: dict[tuple[str, int, int], torch.Tensor] = {}  # by direction, peer, part
        self._imbalances = topology.imbalances(edges, self._size)
        self._push_sum = any(self._imbalances)
        self._weights = torch.ones(self._size, dtype=torch.float64, device="cpu")  # of each rank
        self._mix_weights = topology.mixer(edges)
        self._excess: Flats = {}  # push-sum: the sum minus the model

    @property
    def resumable(self) -> bool:
        unsaved = self._in_flight or self._push_sum or self._estimates
        return self.in_sync or self.lockstep and not unsaved

    def snapshot(self) -> None:
        if not hasattr(self, "_replica"):
            self._replica = self._new_replica(trainable(self._tools.params))
        replica = self._replica
        self._weights.fill_(1.0)
        self._excess = replica.zeros() if self._push_sum else {}
        self._estimates.clear()
        if not self._tools.codecs:
            return
        replica.read_params()
        for to, source, *_ in self._all_links:
            for part in replica.arena.parts:
                if useful_compressor(part) is not None:
                    self._estimates["to", to, part.index] = part.span.clone()
                    self._estimates["from", source, part.index] = part.span.clone()

    def events(self) -> Iterator[Event]:
        self._age += 1
        self._steps += 1
        self.in_sync = False
        if not self.lockstep and trainable(self._tools.params, self._replica.indices):
            yield UNFREEZE
        if self._age >= self._every and (
            self.lockstep or all(message.work.done() for message in self._in_flight)
        ):
            self._age = 0
            yield SEND
            if self.lockstep and self._exchanges % ROUND_EXCHANGES == 0:
                yield END_ROUND
        if not self.lockstep and self._steps % ASYNC_ROUND_STEPS == 0:
            yield BARRIER
            yield END_ROUND

    def needs_status(self, event: Event) -> bool:
        return event == BARRIER or self.lockstep and (self._exchanges + 1) % ROUND_EXCHANGES == 0

    def run(self, event: Event, summary: Summary | None) -> None:
        if event == UNFREEZE:
            self.finish(Summary())
        elif event == SEND:
            start = time.perf_counter()
            self._mix()
            if self._add_new_params():
                self.finish(Summary())
            self._send()
            if not self._overlap:
                self._mix()
            self.exchange_seconds = time.perf_counter() - start

    def finish(self, summary: Summary) -> None:
        self._catch_up(self._mix)
        self._add_new_params()
        parts = self._read_sum()
        for part in parts:
            part.work = self._channel.all_reduce(part.span, what=part.what)
            self._tools.meter.send(part.span.nbytes, 2)
        wait(parts)
        self._replica.write_params()
        self.snapshot()
        self.in_sync, self._age = True, 0

    def state_dict(self) -> dict[str, Any]:
        state = {"exchanges": self._exchanges, "steps": self._steps}
        if self.in_sync:
            return state
        # Ranks that resumed at different exchanges would not find their peers.
        return {**state, "age": self._age} if self.lockstep else {"age": 0}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if not self.in_sync:
            self._catch_up(self._discard)
        self._exchanges, self._steps = state.get("exchanges", 0), state.get("steps", 0)
        self._age, self.in_sync = state.get("age", 0), "age" not in state

    def _catch_up(self, receive: Callable[[], None]) -> None:
        """Run the exchanges that other ranks have already run. Collective."""
        most = torch.tensor([float(self._exchanges)], dtype=torch.float64, device="cpu")
        if self._count_channel is not None:
            self._count_channel.all_reduce(most, op="max", what="exchanges").wait()
        while self._exchanges < int(most):
            receive()
            self._send()
        receive()

    def _discard(self) -> None:
        for message in self._in_flight:
            message.work.wait(block=True)
        self._in_flight.clear()

    def _new_replica(self, order: list[int]) -> Replica:
        tools = self._tools
        return Replica(tools.params, tools.codecs, order, shardings=tools.shards.ids)

    def _add_new_params(self) -> bool:
        """Extend the replica to unfrozen parameters; return whether there were any."""
        old, params = self._replica, self._tools.params
        if not (new := trainable(params, old.indices)):
            return False
        self._replica = replica = self._new_replica(sorted(old.indices + new))
        if self._excess:
            excess = dict(zip(old.indices, old.views_of(self._excess), strict=True))
            self._excess = replica.zeros()
            for i, view in zip(replica.indices, replica.views_of(self._excess), strict=True):
                if i in excess:
                    view.copy_(excess[i])
        return True

    def _read_sum(self) -> list[Part]:
        """Write the values that are mixed to the replica's buffer, and return its parts."""
        self._replica.read_params()
        for kind, excess in self._excess.items():
            self._replica.flats[kind].add_(excess)
        return self._replica.arena.parts

    def _send(self) -> None:
        rank, parts = self._rank, self._read_sum()
        for i, (to, source, weight, sent_weight) in enumerate(self._links(self._exchanges)):
            for part in parts:
                if (compressor := useful_compressor(part)) is None:
                    pair = self._dense_pair(i, part)
                    out_weight = weight
                    estimates = None
                else:
                    own = self._estimates["to", to, part.index]
                    estimates = own, self._estimates["from", source, part.index]
                    context = RankContext(rank, self._size, self._exchanges)
                    start = time.perf_counter()
                    pair = encode_difference(compressor, part, own, context)
                    self._tools.meter.seconds += time.perf_counter() - start
                    out_weight = sent_weight
                work = self._channel.swap(pair, to, source, what=part.what)
                if to != rank:
                    self._tools.meter.message(pair.nbytes // 2, route=to)
                self._in_flight.append(Message(part, pair, work, weight, out_weight, estimates))
        self._exchanges += 1

    def _dense_pair(self, matching: int, part: Part) -> torch.Tensor:
        """Return two copies of `part`, in reused memory because fresh memory is slow."""
        pair = self._buffers.get((matching, part.index))
        if pair is None or pair.numel() != 2 * part.span.numel():
            pair = self._buffers[matching, part.index] = part.span.repeat(2)
        else:
            pair.view(2, -1).copy_(part.span)
        return pair

    def _mix(self) -> None:
        """Wait for the messages in flight, and mix them into the parameters."""
        if not self._in_flight:
            return
        replica = self._replica
        measure_drift = self._exchanges % ROUND_EXCHANGES == 1
        distance_squared = norm_squared = 0.0
        for flat in replica.flats.values():
            flat.zero_()  # the messages' parts are views of these, which sum up the change
        for message in self._in_flight:
            own, received, in_weight, out_weight = self._receive(message)
            if measure_drift and in_weight:
                distance_squared += float(torch.dist(own, received)) ** 2
                norm_squared += float(torch.linalg.vector_norm(own)) ** 2
            if in_weight:
                message.part.span.add_(received, alpha=in_weight)
            if out_weight:
                message.part.span.sub_(own, alpha=out_weight)
        if norm_squared:  # a rank without a peer in this exchange keeps its last measurement
            self.drift = (distance_squared / norm_squared) ** 0.5
        if self._push_sum:
            self._apply_push_sum(replica)
        else:
            replica.add_to_params(replica.flats, 1.0)
        self._in_flight.clear()

    def _receive(self, message: Message) -> _MixingTerms:
        """Wait for `message`, and return what it contributes to its part.

        A compressed message updates the estimate of the peer. The estimates are then mixed in
        place of the values, with both weights scaled by the consensus step size.
        """
        part, pair, work, in_weight, out_weight, estimates = message
        work.wait(block=True)
        own, received = pair.chunk(2) if estimates is None else estimates
        compressor = None if estimates is None else bucket_compressor(part)
        if compressor is None:
            return _MixingTerms(own, received, in_weight, out_weight)
        start = time.perf_counter()
        add_decoded(compressor, part, pair[pair.numel() // 2 :], received)
        self._tools.meter.seconds += time.perf_counter() - start
        step_size = self._consensus or _default_consensus(compressor)
        return _MixingTerms(own, received, in_weight * step_size, out_weight * step_size)

    @torch.no_grad()
    def _apply_push_sum(self, replica: Replica) -> None:
        """Add the changes in `replica.flats` to the sum, and set the model to sum / weight."""
        for part, pair in {message.part: message.pair for message in self._in_flight}.items():
            part.span.add_(pair.chunk(2)[0], alpha=self._imbalances[self._rank])
        changes = clone(replica.flats)
        replica.read_params()
        self._weights = self._mix_weights(self._weights)
        for kind, flat in replica.flats.items():
            total = flat + self._excess[kind] + changes[kind]
            torch.div(total, float(self._weights[self._rank]), out=flat)
            torch.sub(total, flat, out=self._excess[kind])
        replica.write_params()


def useful_compressor(part: Part) -> Compressor | None:
    """Return the compressor of `part`, or None if its message would be no shorter."""
    compressor = bucket_compressor(part)
    shorter = compressor is not None and sum(_lengths(compressor, part)) < part.span.nbytes
    return compressor if shorter else None


def encode_difference(
    compressor: Compressor, part: Part, estimate: torch.Tensor, context: RankContext
) -> torch.Tensor:
    """Encode `part.span - estimate` into the first half of the result, and update `estimate`."""
    if with_seed := traits_of(compressor).with_seed:
        seed = context._replace(place=part.span.storage_offset()).seed(context.rank)
        compressor = with_seed(seed)
    difference, lengths = part.span - estimate, _lengths(compressor, part)
    pair = torch.zeros(2 * sum(lengths), dtype=torch.uint8, device=difference.device)
    message = pair[: sum(lengths)]
    for piece, (lo, hi) in zip(message.split(lengths), tensor_bounds(part), strict=True):
        compressor.encode(difference[lo:hi], piece, None)
    add_decoded(compressor, part, message, estimate)
    return pair


def add_decoded(
    compressor: Compressor, part: Part, message: torch.Tensor, estimate: torch.Tensor
) -> None:
    pieces = message.split(_lengths(compressor, part))
    for piece, (lo, hi) in zip(pieces, tensor_bounds(part), strict=True):
        decoded = torch.empty_like(estimate[lo:hi])
        compressor.sum(piece[None], decoded)
        estimate[lo:hi].add_(decoded)


@cache
def relative_error(compressor: Compressor) -> float:
    """Return the squared compression error on normal random values, relative to their norm."""
    values = torch.randn(4096, generator=torch.Generator().manual_seed(0))
    message = torch.zeros(compressor.length(len(values)), dtype=torch.uint8)
    compressor.encode(values, message, None)
    decoded = torch.empty_like(values)
    compressor.sum(message[None], decoded)
    return float((values - decoded).square().sum() / values.square().sum())


def _default_consensus(compressor: Any) -> float:
    return LOSSY_CONSENSUS if relative_error(compressor) > LOSSY_ERROR else 1.0


def _lengths(compressor: Compressor, part: Part) -> list[int]:
    return [compressor.length(hi - lo) for lo, hi in tensor_bounds(part)]
