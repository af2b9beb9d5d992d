"""Mixing: the Way of gossip, see `apart`; who mixes with whom is in `graphs`.

    x_i  <-  x_i + sum over what arrives of weight (x_j - x_i)

Overlapped, x_i and x_j are as they were sent, and what a rank has done since stays on top: that is
D-PSGD's rule. Three forms of it:

plain       the parameters travel.
push-sum    where ranks get more or less than they give, each has a weight, too, that is mixed like
            its parameters; the model is their quotient. All ranks know the graph, so that no weight
            travels. The optimizer changes the model, and the sum by as much.
compressed  each pair remembers what they know of each other, and sends the compressed difference to
            it (CHOCO): what is lost once is in the next difference, so nothing else is kept. They
            begin at the point that all ranks share.

Ranks that do not wait (AD-PSGD) go through the same exchanges, each at its own pace: both ends of a
message change by as much, whenever they use it, so the mean of all stays. Before all meet, who is
behind makes the exchanges that it lacks.

Letters: messages from one rank to another, and what the two know of each other, for `mixing`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Any, NamedTuple

import torch

from mpitrain.compressors import RankContext
from mpitrain.synchronizers import topology
from mpitrain.synchronizers.compressed import tensors_of
from mpitrain.synchronizers.rank_status import OTHER, Row
from mpitrain.synchronizers.replica import Flats, Replica, trained
from mpitrain.synchronizers.rounds import Tools

ROUND = 16  # exchanges between two control words, for which all ranks wait
APART = 64  # steps between two, where ranks do not wait for their peers
WORD, GROWN = OTHER + 1, OTHER + 2  # events: all meet for it; parameters are trained that were not
LOSES = 0.1  # of what it is given, squared: a compressor that loses more sends only the outlines,
FEW = 0.04  # and ranks go so much of the way to the others: with one number in a hundred, twice as
# much already parts 8 ranks on an exponential graph


class Mixing:
    """Exchange number k goes along edges(k), which repeat after `period`; the rest as `Gossip`.

    loose: exchanges are at different steps on each rank.
    """

    alike = False
    clerk = None

    def __init__(
        self,
        tools: Tools,
        edges: Callable[[int], list[topology.Edge]],
        period: int,
        every: int,
        overlap: bool,
        consensus: float | None,
        waits: bool,
    ) -> None:
        self.level, self.over = True, False
        self.drift = self.exchange = 0.0
        self._tools, self._edges, self._period = tools, edges, period
        self._every, self._overlap, self._consensus = every, overlap, consensus
        self._rank, self._size = tools.comm.rank, tools.comm.size
        self.loose = not waits
        self._lane = tools.lane("gossip")
        self._counts = tools.lane("exchanges") if self.loose else None
        self._steps = 0
        self._replica: Replica | None = None
        self._age = self._count = 0  # steps since the last exchange; exchanges
        self._letters: list[Letter] = []  # under way
        self._room: dict[tuple[int, int], torch.Tensor] = {}  # of dense ones, by turn and part
        self._known: dict[tuple[str, int, int], torch.Tensor] = {}  # by way, peer and part
        balances = topology.balances(edges(0), self._size)
        self._balances = balances if any(balances) else []
        self._weights = torch.ones(self._size, dtype=torch.float64)  # of push-sum
        self._owed: Flats = {}  # the sum less the model, likewise

    def hold(self) -> None:
        """Note where all ranks are: what pairs know of each other begins there."""
        self._replica = self._replica or Replica(
            self._tools.params, self._tools.codes, trained(self._tools.params)
        )
        self._begin(self._replica)

    def update(self, step: Callable[[Any], Any], closure: Any) -> Any:
        """Take a step of this rank's own."""
        return step(closure)

    def step(self) -> Iterator[int]:
        """Yield OTHER when an exchange is due."""
        self._age += 1
        self._steps += 1
        self.level = self.over = False
        if self.loose and self._unplaced():
            yield GROWN
        if self._age >= self._every and (not self.loose or self._arrived()):
            self._age = 0
            yield OTHER
            self.over = self._count % ROUND == 0 and not self.loose
        if self.loose and self._steps % APART == 0:
            yield WORD
            self.over = True

    def asks(self, event: int) -> bool:
        """Say whether ranks tell each other before: when the control word is next."""
        return event == WORD or not self.loose and (self._count + 1) % ROUND == 0

    def act(self, event: int, rows: list[Row] | None) -> None:
        """Use what has arrived, and send anew."""
        if event == GROWN:
            self.finish([])
        if event != OTHER:
            return
        begun = time.perf_counter()
        self._land()
        if self._follows_unfrozen():
            self.finish([])
        self._send()
        if not self._overlap:
            self._land()
        self.exchange = time.perf_counter() - begun

    def finish(self, rows: list[Row]) -> None:
        """Give all ranks the mean."""
        self._catch_up(self._land)
        self._follows_unfrozen()
        replica = self._held()
        replica.read()
        for kind, owed in self._owed.items():
            replica.arena.flats[kind].add_(owed)
        for part in replica.arena.parts:
            part.work = self._lane.all_reduce(part.span, what=part.what)
            self._tools.meter.send(part.span.nbytes, 2)
        for part in replica.arena.parts:
            part.work.wait(block=True)
            part.work = None
        replica.write()
        self._begin(replica)
        self.level, self._age = True, 0

    def state(self) -> dict[str, Any]:
        """Return how many exchanges and steps there were, and the steps since the last."""
        state = {"exchanges": self._count, "steps": self._steps}
        if self.level:
            return state
        # without waiting, ranks are at different exchanges, and would not find their peers
        return {"age": 0} if self.loose else {**state, "age": self._age}

    @property
    def resumable(self) -> bool:
        """Whether nothing is in flight, and there are no push-sum weights or peer estimates."""
        return self.level or not (self.loose or self._letters or self._balances or self._known)

    def load(self, state: dict[str, Any]) -> None:
        """Go on with the next; what is under way is of another run."""
        if not self.level:
            self._catch_up(self._drop)
        self._count, self._steps = state.get("exchanges", 0), state.get("steps", 0)
        self._age, self.level = state.get("age", 0), "age" not in state

    # -- an exchange -----------------------------------------------------------------------------

    def _held(self) -> Replica:
        assert self._replica is not None, "hold() comes first"
        return self._replica

    def _arrived(self) -> bool:
        """Say whether the last exchange is through."""
        return all(letter.work.done() for letter in self._letters)

    def _catch_up(self, use: Callable[[], None]) -> None:
        """Make the exchanges that other ranks have made; use() what arrives. Collective."""
        most = torch.tensor([float(self._count)], dtype=torch.float64, device="cpu")
        if self._counts is not None:
            self._counts.all_reduce(most, op="max", what="exchanges").wait()
        while self._count < int(most):
            use()
            self._send()
        use()

    def _drop(self) -> None:
        """Let what arrives go."""
        for letter in self._letters:
            letter.work.wait(block=True)
        self._letters.clear()

    def _unplaced(self) -> set[int]:
        """Return the parameters that are trained and were frozen before."""
        return set(trained(self._tools.params)) - {slot.index for slot in self._held().arena.slots}

    def _follows_unfrozen(self) -> bool:
        """Take in parameters that were frozen before; return whether there are. On all ranks."""
        old, params, new = self._held(), self._tools.params, self._unplaced()
        if new:
            self._replica = Replica(
                params, self._tools.codes, sorted({slot.index for slot in old.arena.slots} | new)
            )
            if self._owed:
                owed = dict(
                    zip(
                        [slot.index for slot in old.arena.slots],
                        old.views_of(self._owed),
                        strict=True,
                    )
                )
                self._owed = {
                    kind: torch.zeros_like(flat) for kind, flat in self._replica.arena.flats.items()
                }
                for slot, view in zip(
                    self._replica.arena.slots, self._replica.views_of(self._owed), strict=True
                ):
                    if slot.index in owed:
                        view.copy_(owed[slot.index])
        return bool(new)

    def _begin(self, replica: Replica) -> None:
        """All ranks have the same parameters."""
        self._weights.fill_(1.0)
        if self._balances:
            self._owed = {
                kind: torch.zeros_like(flat) for kind, flat in replica.arena.flats.items()
            }
        self._known.clear()
        if not self._tools.codes:
            return
        replica.read()
        for number in range(self._period):
            for turn in topology.matchings(self._edges(number), self._size):
                for part in replica.arena.parts:
                    if code_of(part) is not None:
                        for way, peer in (("to", turn.to), ("from", turn.source)):
                            self._known[way, peer[self._rank], part.index] = part.span.clone()

    def _send(self) -> None:
        replica = self._held()
        replica.read()
        for kind, owed in self._owed.items():
            replica.arena.flats[kind].add_(owed)
        edges = self._edges(self._count)
        for number, turn in enumerate(topology.matchings(edges, self._size)):
            to, source = turn.to[self._rank], turn.source[self._rank]
            for part in replica.arena.parts:
                code = code_of(part)
                if code is None:
                    both, known = self._twice(number, part), None
                else:
                    known = (
                        self._known["to", to, part.index],
                        self._known["from", source, part.index],
                    )
                    both = written(
                        code, part, known[0], RankContext(self._rank, self._size, self._count)
                    )
                work = self._lane.swap(both, to, source, what=part.what)
                if to != self._rank:
                    self._tools.meter.message(both.nbytes // 2)
                gives = turn.weight[to] if to != self._rank else 0.0
                self._letters.append(
                    Letter(
                        part,
                        both,
                        work,
                        turn.weight[self._rank],
                        gives if known else turn.weight[self._rank],
                        known,
                    )
                )
        self._count += 1

    def _twice(self, turn: int, part: Any) -> torch.Tensor:
        """Return two copies of a part, in the memory of its last letter: new memory is slow."""
        both = self._room.get((turn, part.index))
        if both is None or both.numel() != 2 * part.span.numel():
            both = self._room[turn, part.index] = part.span.repeat(2)
        else:
            both.view(2, -1).copy_(part.span)
        return both

    def _land(self) -> None:
        """Mix what arrives into the parameters."""
        if not self._letters:
            return
        replica, apart, length = self._held(), 0.0, 0.0
        looks = self._count % ROUND == 1
        for flat in replica.arena.flats.values():
            flat.zero_()
        for part, both, work, weight, gives, known in self._letters:
            work.wait(block=True)
            if known is not None:
                read(code_of(part), part, both[both.numel() // 2 :], known[1])
                weight, gives = (each * self._step_of(part) for each in (weight, gives))
            mine, theirs = known or both.chunk(2)
            if looks and weight:
                apart += float(torch.dist(mine, theirs)) ** 2
                length += float(torch.linalg.vector_norm(mine)) ** 2
            if weight:
                part.span.add_(theirs, alpha=weight)
            if gives:
                part.span.sub_(mine, alpha=gives)
        if looks:
            self.drift = (apart / length) ** 0.5 if length else 0.0
        if self._balances:
            self._divide(replica)
        else:
            replica.shift(replica.arena.flats, 1.0)
        self._letters.clear()

    @torch.no_grad()
    def _divide(self, replica: Replica) -> None:
        """Add the changes in the arena to this rank's sum; the model is that by its weight."""
        mine = self._balances[self._rank]
        for part, both, *_ in {letter.part.index: letter for letter in self._letters}.values():
            part.span.add_(both.chunk(2)[0], alpha=mine)
        changes = replica.copied()
        replica.read()
        self._weights = topology.matrix(self._edges(self._count - 1), self._size) @ self._weights
        for kind, flat in replica.arena.flats.items():
            total = flat + self._owed[kind] + changes[kind]
            torch.div(total, float(self._weights[self._rank]), out=flat)
            torch.sub(total, flat, out=self._owed[kind])
        replica.write()

    def _step_of(self, part: Any) -> float:
        """Return how much of the way to the others is made."""
        if self._consensus is not None:
            return self._consensus
        return FEW if lost(part.bucket.kind[2]) > LOSES else 1.0


class Letter(NamedTuple):
    """What travels of one part: this rank's and, as long, the peer's."""

    part: Any
    both: torch.Tensor  # (2 n,), numbers or the bytes of a message
    work: Any
    weight: float  # of what arrives; 0: nothing does
    gives: float  # of what the rank itself has sent, which it has so much less of
    known: tuple[torch.Tensor, torch.Tensor] | None  # what the peer knows of us, and we of it


def code_of(part: Any) -> Any:
    """Return the compressor of `part`; None if its message would be no shorter."""
    code = part.bucket.kind and part.bucket.kind[2]
    if code is None or sum(_lengths(code, tensors_of(part))) >= part.span.nbytes:
        return None
    return code


def written(code: Any, part: Any, known: torch.Tensor, seat: RankContext) -> torch.Tensor:
    """Return a message, with room for another, of what the peer does not know; it does now."""
    change, tensors = part.span - known, tensors_of(part)
    if hasattr(code, "drawn"):
        code = code.drawn(seat._replace(place=part.span.storage_offset()).seed(seat.rank))
    lengths = _lengths(code, tensors)
    both = torch.zeros(2 * sum(lengths), dtype=torch.uint8, device=change.device)
    for message, (lo, hi) in zip(both.split([*lengths, sum(lengths)]), tensors, strict=False):
        code.encode(change[lo:hi], message, None)
    read(code, part, both[: sum(lengths)], known)
    return both


def read(code: Any, part: Any, message: torch.Tensor, known: torch.Tensor) -> None:
    """Add what `message` stands for to what is known."""
    tensors = tensors_of(part)
    for piece, (lo, hi) in zip(message.split(_lengths(code, tensors)), tensors, strict=True):
        change = torch.empty_like(known[lo:hi])
        code.sum(piece[None], change)
        known[lo:hi].add_(change)


def lost(code: Any) -> float:
    """Return which share of random numbers a message loses, as squares; over 1: it adds noise."""
    return _lost(code)


@cache
def _lost(code: Any) -> float:
    values = torch.randn(4096, generator=torch.Generator().manual_seed(0))
    message = torch.zeros(code.length(len(values)), dtype=torch.uint8)
    code.encode(values, message, None)
    arrived = torch.empty_like(values)
    code.sum(message[None], arrived)
    return float((values - arrived).square().sum() / values.square().sum())


def _lengths(code: Any, tensors: Sequence[tuple[int, int]]) -> list[int]:
    """Return the bytes of the message for each of the tensors."""
    return [code.length(hi - lo) for lo, hi in tensors]
