"""Periodic averaging of parameter deltas, the basis of LocalSGD, DiLoCo, CoCoD and EASGD.

    steps      1  2  3  4 | 5  6  7  8 | ...    every=4: deltas are sent after steps 4, 8, ...
    delay=1                 *                   the mean of step 4 is applied after step 5
    parts=2       a     b      a     b          each fragment of the parameters has its own rounds

`Fragment._round` shows a round from top to bottom. The methods differ in their `OuterUpdate`.
"""

import time
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from math import ceil, isfinite, sqrt
from typing import Any, SupportsFloat, cast

import torch

from mpitrain.comm.comparison import check_equal
from mpitrain.comm.replicas import average_tensors
from mpitrain.compressors.error_feedback import ResidualBuffer
from mpitrain.synchronizers.divided.division import NodeDivision
from mpitrain.synchronizers.divided.replica import DividedReplica
from mpitrain.synchronizers.divided.transport import new_transports
from mpitrain.synchronizers.inner.optimizer_state import average_optimizer_state
from mpitrain.synchronizers.local_steps.drift import Drift, SampledNorm
from mpitrain.synchronizers.local_steps.local_base import LocalMethod
from mpitrain.synchronizers.local_steps.rank_status import EXCHANGE, Summary
from mpitrain.synchronizers.local_steps.replica import (
    Flats,
    Replica,
    aliases,
    broadcast_anchors,
    clone,
    launch,
    multiply,
    partition,
    synchronize_devices,
    trainable,
    wait,
)
from mpitrain.synchronizers.rounds import Tools
from mpitrain.transports.compressed import CompressedTransport
from mpitrain.utils.dtensors import by_sharding
from mpitrain.utils.user_code import warn

SHORT_ROUNDS = 3  # warn when the rounds that end early outnumber the full ones by so many
TIMING_ROUNDS = 3  # the first exchange includes setup, and the third round reports the second


class Period:
    """The number of steps per round, `every`. The arguments are those of `LocalSGD`."""

    def __init__(
        self,
        every: int,
        grow: int = 0,
        waiting: float | None = None,
        loss: Callable[[], float] | None = None,
    ) -> None:
        self.every = self._initial = every
        self._grow, self._waiting, self._follows_loss = grow, waiting, loss is not None
        self._rounds, self._first_loss = 0, 0.0

    @property
    def needs_times(self) -> bool:
        return self._waiting is not None and self._rounds < TIMING_ROUNDS

    def end_round(self, summary: Summary) -> None:
        self._rounds += 1
        self.every += self._grow
        if self._follows_loss:
            loss = summary.loss
            if self._rounds == 1:
                self._first_loss = loss
            if isfinite(loss):
                self.every = period_from_loss(self._initial, self._first_loss, loss)
        if self._waiting is not None and self._rounds == TIMING_ROUNDS:
            exchange, step = summary.exchange_seconds, summary.step_seconds
            self.every = period_from_timing(exchange, step, self._waiting)

    def state_dict(self) -> dict[str, Any]:
        return {"every": self.every, "rounds": self._rounds, "loss": self._first_loss}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self._grow or self._waiting is not None or self._follows_loss:
            self.every = state.get("every", self.every)
            self._rounds = state.get("rounds", self._rounds)
            self._first_loss = state.get("loss", self._first_loss)


def period_from_loss(initial: int, first_loss: float, loss: float) -> int:
    """Return AdaComm's period: 16 steps become 8 when the loss falls from 4 to 1."""
    if first_loss <= 0 or loss <= 0:
        return initial
    return max(1, min(initial, ceil(sqrt(loss / first_loss) * initial)))


def period_from_timing(exchange: float, step: float, waiting: float) -> int:
    """Return the period at which exchanges take the fraction `waiting`; times are in seconds."""
    return max(1, ceil(exchange / max(step, 1e-9) * (1 - waiting) / waiting - 1e-9))


class OuterUpdate:
    """Averages the deltas of any fragment and applies the mean, which is in `replica.flats`.

    By default all ranks continue from the mean.
    """

    synchronizes = True  # all ranks have the same parameters after `apply`
    needs_own_delta = False  # otherwise `apply` gets an empty dict
    finishes_with_mean = False  # a round that ends early takes `Tools.average_model`, not `finish`
    repartitions = False  # after each synchronization, as a resumed run does
    division: NodeDivision | None = None  # then a replica has only this rank's pieces

    def __init__(self, division: NodeDivision | None = None) -> None:
        self.division = division

    def new_residuals(self) -> ResidualBuffer | None:
        """Return the store for one fragment's residuals; None leaves it to the transport."""
        return None

    def prepare(self, orders: Sequence[Sequence[int]]) -> None:
        """Expect fragments with these parameter indices, which may have no memory yet. Local."""

    def before_exchange(self, regroups: bool) -> None:
        """`regroups`: a fragment is about to get more parameters. Collective."""

    def before_send(self, replica: Replica) -> None:
        """Use this rank's delta, which is in `replica.flats`. It is not called in a `finish`."""

    def launch(self, replica: Replica, transport: CompressedTransport) -> None:
        launch(transport, replica.arena, replica.arena.parts)

    def wait(self, replica: Replica) -> SupportsFloat:
        """Wait for the mean, and return its norm. Over NCCL, only the stream waits."""
        wait(replica.arena.parts, block=False)
        return SampledNorm(replica.flats.values())

    def gather_state(self, replicas: Sequence[Replica]) -> None:
        """Make sharded state whole. It may release `replicas`, which are idle. Collective."""

    def apply(self, replica: Replica, own_delta: Flats) -> None:
        replica.apply_delta()

    def finish(self, replica: Replica) -> None:
        """Apply the mean so that all ranks have the same parameters."""
        replica.apply_delta()


def _from_rule(rule: Any) -> OuterUpdate:
    """Adapt the released form of an outer update, which serves a single fragment."""
    outer: Any = OuterUpdate()
    outer.synchronizes, outer.needs_own_delta = rule.levels, rule.keeps
    outer.apply, outer.finish = rule.land, rule.finish
    return cast(OuterUpdate, outer)


class Fragment:
    """The parameters whose deltas are sent together."""

    def __init__(
        self, replica: Replica, transport: CompressedTransport, outer: OuterUpdate
    ) -> None:
        self.replica, self.transport, self.outer = replica, transport, outer
        self.countdown = 0  # steps until the mean is applied; 0 if nothing is in flight
        self.drift = Drift()
        self._in_flight: Generator[None, bool, None] | None = None

    def _round(self, factor: float, final: bool) -> Generator[None, bool, None]:
        """Run a round from top to bottom. `final`: it ends early, with equal weights everywhere."""
        replica, outer = self.replica, self.outer

        # 1. The delta: how far this rank has moved from the anchors.
        replica.compute_delta()
        own_norm = SampledNorm(replica.flats.values())
        own_delta = clone(replica.flats) if outer.needs_own_delta and not final else {}
        if not final:
            outer.before_send(replica)

        # 2. The exchange, which replaces it by the mean delta. With a delay, training goes on.
        multiply(replica.flats, factor)
        outer.launch(replica, self.transport)
        is_wanted = yield
        self.drift = Drift(own_norm, outer.wait(replica))
        if not is_wanted:
            return

        # 3. The outer step, and 4. the write back to anchors and parameters, in one pass.
        if final:
            outer.finish(replica)
        else:
            outer.apply(replica, own_delta)
        replica.share_params()

    def send(self, factor: float, final: bool) -> None:
        """Run a round until its exchange is in flight. Collective."""
        self._in_flight = self._round(factor, final)
        with self.replica.in_use():
            next(self._in_flight)

    def receive(self, apply: bool = True) -> None:
        """Run the rest of the round, or only wait for the exchange. Collective."""
        in_flight, self._in_flight, self.countdown = self._in_flight, None, 0
        assert in_flight is not None
        with self.replica.in_use(), suppress(StopIteration):
            in_flight.send(apply)


class Averaging(LocalMethod):
    """Event EXCHANGE + 2i sends fragment i, and the next number applies its mean.

    `moments` is as in `LocalSGD`. A callable `outer` creates each fragment's rule: `_from_rule`.
    """

    writes_weights = True
    drift = property(lambda self: max((float(x.drift) for x in self._fragments), default=0.0))

    def __init__(
        self,
        tools: Tools,
        period: Period,
        outer: OuterUpdate | Callable[[], Any] = OuterUpdate,
        parts: int = 1,
        delay: int = 0,
        moments: int = 0,
    ) -> None:
        self._outers = [_from_rule(outer()) if callable(outer) else outer for _ in range(parts)]
        self._tools, self._period, self._outer = tools, period, self._outers[0]
        self._parts, self._delay, self._moments = parts, delay, moments
        self._blocking = parts == 1 and not delay  # the whole model is averaged at once
        self._in_place = not callable(outer) and outer.synchronizes and not delay
        self._division = division = self._outer.division
        buffers = [self._outer.new_residuals() for _ in range(parts)]
        self._transports: Sequence[Any] = (
            new_transports(division, buffers, not delay, tools.register_state)
            if division
            else [tools.new_transport(x) if x else tools.new_transport() for x in buffers]
        )
        self._fragments: list[Fragment] = []
        self._rounds = self._age = 0  # the age is the steps of the current round
        self._full_rounds = self._short_rounds = 0  # of this process
        self._anchors_equal = self._warned = False
        self._loaded_anchors: dict[int, torch.Tensor] = {}  # of a state saved within a round
        self._loaded_orders: list[list[int]] = []  # by which a node had divided these

    @property
    def resumable(self) -> bool:
        return not self._in_flight()

    def snapshot(self) -> None:
        orders = self._orders()
        if self._division:
            self._division.divide(orders)
        self._outer.prepare(orders)  # frees memory, so it comes first
        if not self._fragments:
            parts = zip(map(self._new_replica, orders), self._transports, self._outers, strict=True)
            self._fragments = [Fragment(*each) for each in parts]
        if self._outer.repartitions or self._division:
            self._repartition(orders)
        for fragment in self._fragments:
            fragment.replica.load_anchors(self._loaded_anchors)
        self._anchors_equal, self._loaded_anchors, self._loaded_orders = False, {}, []

    def _orders(self) -> list[list[int]]:
        """Return the parameter indices of each fragment, for rounds that begin now."""
        if self._loaded_orders:
            return self._loaded_orders
        if self._fragments and not self._outer.repartitions:
            return [fragment.replica.indices for fragment in self._fragments]
        tools = self._tools
        return partition(tools.params, self._trainable(), self._parts, tools.shards.ids)

    def _trainable(self, known: Iterable[int] = ()) -> list[int]:
        params = self._tools.params
        # A fragment would take the outer step of another with the same memory for a local update.
        return trainable(params, [*known, *(aliases(params) if self._parts > 1 else ())])

    def _repartition(self, orders: Sequence[Sequence[int]]) -> None:
        """Give each fragment the parameters in `orders`, and only their residuals."""
        pairs = zip(self._fragments, orders, strict=True)
        changed = {part: order for part, order in pairs if part.replica.indices != order}
        for fragment, order in changed.items():
            fragment.replica.release()
            fragment.replica = self._new_replica(order)
        if not self._division:  # which has moved them itself
            self._move_residuals(changed)

    def _move_residuals(self, changed: Collection[Fragment]) -> None:
        names = [str(index) for index in range(len(self._tools.params))]
        state: dict[str, torch.Tensor] = {}
        for fragment in self._fragments if changed else ():  # a state dict may be a copy
            state |= fragment.transport.residuals.state_dict(names)
        for fragment in self._fragments:
            residuals = fragment.transport.residuals
            if fragment in changed:
                residuals.clear()
                residuals.load_state_dict(names, state)
            residuals.in_place = True  # an exchange of deltas is never rolled back
            residuals.begin(fragment.replica.arena, adds=False)

    def events(self) -> Iterator[int]:
        self._age += 1
        self.in_sync, every = False, self._period.every
        last_step = self._age >= every
        for i, fragment in enumerate(self._fragments):
            if fragment.countdown:
                fragment.countdown -= 1
                if fragment.countdown == 0:
                    yield EXCHANGE + 2 * i + 1
                elif fragment.countdown == self._delay // 2:
                    fragment.transport.next_phase()
        for i in range(self._parts):
            if self._age == (i + 1) * every // self._parts:
                yield EXCHANGE + 2 * i
        self.round_ended = last_step

    def needs_status(self, event: int) -> bool:
        return (event - EXCHANGE) % 2 == 0

    def run(self, event: int, summary: Summary | None) -> None:
        i, applies = divmod(event - EXCHANGE, 2)
        fragment = self._fragments[i]
        if applies:
            self._apply(fragment)
            return
        self._prepare_anchors()
        start = self._now()
        fragment.send(self._factor(summary or Summary()), final=False)
        if self._delay:
            fragment.countdown = self._delay
            fragment.transport.continue_in_background()
        else:
            self._apply(fragment)
            self.exchange_seconds = self._now() - start
        if i == self._parts - 1:
            self._end_round(summary or Summary())

    def _now(self) -> float:
        """Return the time. If it decides the period, wait for the GPU first."""
        if self._period.needs_times:
            synchronize_devices(self._fragments[0].replica)
        return time.perf_counter()

    def finish(self, summary: Summary) -> None:
        if self._outer.finishes_with_mean:
            for fragment in self._in_flight():  # the replicas still contain these deltas
                fragment.receive(apply=False)
            self._tools.average_model()
        else:
            self._send_all(summary)
        self._short_rounds += self._age > 0 or self._outer.finishes_with_mean
        self.in_sync, self._age = True, 0
        self._check_short_rounds()

    def _send_all(self, summary: Summary) -> None:
        for fragment in self._in_flight():
            self._apply(fragment)
        self._prepare_anchors()
        for fragment in self._fragments:
            fragment.send(self._factor(summary), final=True)
        for fragment in self._fragments:
            fragment.receive()

    def _check_short_rounds(self) -> None:
        """Warn if most rounds end early. Saves that are a round apart never cause that."""
        short, full = self._short_rounds, self._full_rounds
        if self._warned or self._tools.comm.rank or short < full + SHORT_ROUNDS:
            return
        self._warned = True
        warn(
            f"saves, snapshots or synchronize() have cut {short} of {short + full} rounds of local "
            f"steps short, which changes what is trained: leave at least {self._period.every} "
            "steps between them, and evaluate inside averaged_model()"
        )

    def gather_state(self) -> None:
        if self._division:
            self._release_anchors()
            self._division.prepare_state_dicts()
        self._outer.gather_state([fragment.replica for fragment in self._fragments])

    def _release_anchors(self) -> None:
        """Free divided anchors until the next `snapshot`, which may divide them differently."""
        for fragment in self._fragments:
            fragment.replica.release()

    def state_dict(self) -> dict[str, Any]:
        state = {"pace": self._period.state_dict(), "rounds": self._rounds}
        if not self.in_sync:
            state["age"] = self._age
            state["anchors"] = self._loaded_anchors or dict(
                item for part in self._fragments for item in part.replica.anchors_by_index().items()
            )
            if self._division:  # a rank knows only the anchors of its own pieces
                state["orders"] = self._loaded_orders or [
                    x.replica.indices for x in self._fragments
                ]
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for fragment in self._in_flight():
            fragment.receive(apply=False)
        self._period.load_state_dict(state.get("pace", {}))
        self._rounds = state.get("rounds", 0)
        self._age = min(state.get("age", 0), self._period.every - 1)  # the period may be shorter
        self._loaded_anchors, self.in_sync = state.get("anchors", {}), "age" not in state
        if self._division:  # the state that is loaded next is cut to these layouts
            orders, count = state.get("orders", []), len(self._tools.params)
            fits = len(orders) == self._parts and all(i < count for each in orders for i in each)
            self._loaded_orders = orders if fits else []
            self._release_anchors()
            self._division.lay_out(self._orders())

    def _new_replica(self, order: Sequence[int]) -> Replica:
        tools = self._tools
        if self._division:
            return DividedReplica(tools.params, order, self._in_place, self._division)
        return Replica(
            tools.params, tools.codecs, order, self._in_place, shardings=tools.shards.ids
        )

    def _in_flight(self) -> list[Fragment]:
        return [fragment for fragment in self._fragments if fragment.countdown]

    def _prepare_anchors(self) -> None:
        """Make the anchors equal, and add unfrozen parameters to the last fragment. Collective."""
        tools, replicas = self._tools, [fragment.replica for fragment in self._fragments]
        if not self._anchors_equal:  # a forward pass may have changed weights on each rank
            self._broadcast_anchors(replicas)
            self._anchors_equal = True
        new = self._trainable(i for replica in replicas for i in replica.indices)
        regroups = bool(new) and not self._in_flight()
        self._outer.before_exchange(regroups)
        if regroups:
            for group in by_sharding(new, tools.shards.ids):
                tools.meter.send(average_tensors([tools.params[i] for i in group], tools.comm), 2)
            orders = [*(replica.indices for replica in replicas[:-1]), replicas[-1].indices + new]
            anchors = replicas[-1].gather_anchors()
            replicas[-1].release()
            if self._division:
                self._division.divide(orders)
            self._fragments[-1].replica = self._new_replica(orders[-1])
            self._fragments[-1].replica.load_anchors(anchors)

    def anchored_fragments(self) -> list[Fragment]:
        """Return the fragments, with the anchors that their next exchange will use. Collective."""
        if not self._anchors_equal:
            self._broadcast_anchors([fragment.replica for fragment in self._fragments])
        return self._fragments

    def _broadcast_anchors(self, replicas: Sequence[Replica]) -> None:
        tools, division = self._tools, self._division
        if division is None:
            tools.meter.send(broadcast_anchors(replicas, tools.comm), 1)
            return
        params = [param for replica in replicas for param in replica.whole_params]
        check_equal(
            [("the number of trained elements", str(sum(map(torch.numel, params))))], tools.comm
        )
        division.compare_weights(params)
        if division.peers is not None:
            nbytes, nodes = broadcast_anchors(replicas, division.peers), division.peers.size
            tools.meter.message(nbytes * (nodes - 1) / nodes, route="nodes")

    def _apply(self, fragment: Fragment) -> None:
        fragment.receive()
        self.in_sync = fragment.outer.synchronizes and self._blocking

    def _end_round(self, summary: Summary) -> None:
        tools = self._tools
        self._period.end_round(summary)
        self._age = 0  # also on ranks that are out of batches
        self._rounds += 1
        self._full_rounds += 1
        if self._moments and self._rounds % self._moments == 0:
            tools.meter.send(average_optimizer_state(tools.optimizer, tools.comm), 2)

    def _factor(self, summary: Summary) -> float:
        """Return the factor that leaves ranks without a batch in this round out of the mean."""
        size = self._tools.comm.size
        return size / summary.updated if self._blocking and summary.updated else 1.0
