"""Periodic averaging of parameter deltas, the basis of LocalSGD, DiLoCo, CoCoD and EASGD.

The events after each step of a round, with every=4:

    step               1          2          3          4
    plain              -          -          -          send, end_round
    delay=1            apply      -          -          send, end_round
    parts=2            -          send 0     -          send 1, end_round
    parts=2, delay=1   apply 1    send 0     apply 0    send 1, end_round

"send" launches the exchange of a `Fragment`, and "apply" lets its mean change the weights. Without
a delay, "send" does both. The methods differ in their `OuterUpdate`.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from mpitrain.synchronizers.inner.optimizer_state import average_optimizer_state
from mpitrain.synchronizers.local_steps.events import END_ROUND, FINISH, IDLE, Event
from mpitrain.synchronizers.local_steps.fragments import Fragment, Fragments
from mpitrain.synchronizers.local_steps.local_base import LocalMethod
from mpitrain.synchronizers.local_steps.outer_update import OuterUpdate
from mpitrain.synchronizers.local_steps.period import Period
from mpitrain.synchronizers.local_steps.rank_status import Summary
from mpitrain.synchronizers.local_steps.replica import synchronize_devices
from mpitrain.synchronizers.local_steps.trainable import TrainableInRound
from mpitrain.synchronizers.local_steps.writes import Turn, Writes
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils.user_code import warn

__all__ = ["Averaging", "OuterUpdate", "Period"]  # what a synchronizer puts together

UNSETTLED, UNFROZEN = range(2)  # positions in `status_terms`
SHORT_ROUNDS = 3  # warn when the rounds that end early outnumber the full ones by so many


class Averaging(LocalMethod):
    """Decides when each fragment is sent and applied.

    Args:
        parts: The number of fragments. Their exchanges are spread evenly over the round.
        delay: Steps between sending a delta and applying the mean.
        moments: Also average the optimizer's state every so many rounds; 0 for never.
    """

    writes_weights = True
    anchorings = property(lambda self: self.writes.anchorings)
    drift = property(lambda self: max((float(x.drift) for x in self.fragments.all), default=0.0))

    def __init__(
        self,
        tools: Tools,
        period: Period,
        outer: OuterUpdate,
        parts: int = 1,
        delay: int = 0,
        moments: int = 0,
    ) -> None:
        self.fragments = Fragments(tools, outer, parts, delayed=delay > 0)
        self._tools = tools
        self._period = period
        self._outer = outer
        self._parts = parts
        self._delay = delay
        self._moments = moments
        self._blocking = parts == 1 and not delay  # the whole model is averaged at once
        self._trainable = TrainableInRound(tools.params, is_staggered=not self._blocking)
        self._resets_later_steps = delay > 0 and outer.synchronizes  # those during the delay
        can_postpone = outer.needs_own_delta or outer.synchronizes and not delay
        self.writes = Writes(tools, outer, period.every, can_postpone)
        # An exact mean without an outer step applies a write once, and leaves still weights still.
        self._watches = outer.amplifies or bool(tools.codecs)
        self._last_send = Event("send", parts - 1)
        self._age = 0  # the steps of the current round
        self._rounds = 0
        self._full_rounds = 0  # of this process
        self._short_rounds = 0  # likewise
        self._warned = False

    @property
    def resumable(self) -> bool:
        return not self.fragments.in_flight()

    # -- a round ---------------------------------------------------------------------------------

    def snapshot(self) -> None:
        self.fragments.set_anchors()
        self.writes.start(self._watched_indices())

    def _watched_indices(self) -> list[int]:
        return self.fragments.indices if self._watches else []

    def before_optimizer(self) -> None:
        self._trainable.note_update()
        self.writes.pass_to(Turn.OPTIMIZER)

    def before_program(self) -> None:
        self.writes.pass_to(Turn.PROGRAM)

    def evaluating(self) -> AbstractContextManager[None]:
        return self.writes.evaluating()

    def around_events(self) -> AbstractContextManager[None]:
        self.writes.pass_to(Turn.METHOD)
        return self._trainable.unfrozen()

    def events(self) -> Iterator[Event]:
        self.in_sync = False
        self.writes.end_step()
        self._age += 1
        age, every = self._age, self._period.every  # the last "send" changes both
        for fragment in self.fragments.all:
            if fragment.countdown:
                fragment.countdown -= 1
                if fragment.countdown == 0:
                    yield Event("apply", fragment.index)
                elif fragment.countdown == self._delay // 2:
                    fragment.transport.next_phase()
        for index in range(self._parts):
            if age == (index + 1) * every // self._parts:
                yield Event("send", index)
        if age >= every:
            yield END_ROUND

    def needs_status(self, event: Event) -> bool:
        return event.name == "send"

    def status_terms(self, event: Event) -> Sequence[float]:
        """Return whether this rank has parameters to settle, and whether it has unfrozen any."""
        self._trainable.note_update()  # an overflow may have skipped the update
        has_unfrozen = self._trainable.has_others_than(self.fragments.indices)
        if not self._watches or event in (END_ROUND, FINISH, IDLE):
            return 0.0, float(has_unfrozen)
        self.writes.pass_to(Turn.METHOD)
        indices = self.fragments.all[event.fragment].replica.indices
        return float(self.writes.needs_settling(indices)), float(has_unfrozen)

    def run(self, event: Event, summary: Summary | None) -> None:
        fragment = self.fragments.all[event.fragment]
        if event.name == "apply":
            self._apply(fragment)
            return
        assert summary is not None
        self._send(fragment, summary)
        if event == self._last_send:
            self._count_round(summary)

    def _send(self, fragment: Fragment, summary: Summary) -> None:
        self._prepare_exchange(summary)
        start = self._now()
        factor, replica = self._factor(summary), fragment.replica
        resting = set()
        if summary.sums[UNSETTLED]:
            resting = self.writes.settle([replica], factor, final=False)
        self.writes.forget(replica.indices)
        fragment.send(factor, False, resting, self.writes.postponed(replica.indices))
        if self._delay:
            fragment.countdown = self._delay
            fragment.transport.continue_in_background()
        else:
            self._apply(fragment)
            self.exchange_seconds = self._now() - start

    def _prepare_exchange(self, summary: Summary) -> None:
        if summary.sums[UNFROZEN]:  # a rank that has skipped a step may not have seen them
            by_rank = self._tools.comm.all_gather_object(self._trainable.indices())
            self._trainable.add(set().union(*by_rank))
        with self._trainable.unfrozen() if summary.sums[UNFROZEN] else nullcontext():
            self.fragments.prepare_exchange()
        self.writes.watch(self._watched_indices())

    def _apply(self, fragment: Fragment) -> None:
        indices = fragment.replica.indices
        with self.writes.kept(indices) if self._resets_later_steps else nullcontext():
            fragment.receive()
        self.in_sync = self._outer.synchronizes and self._blocking

    def _count_round(self, summary: Summary) -> None:
        tools = self._tools
        self._period.end_round(summary)
        self._trainable.end_round()
        self._age = 0  # also on ranks that are out of batches
        self._rounds += 1
        self._full_rounds += 1
        if self._moments and self._rounds % self._moments == 0:
            tools.meter.send(average_optimizer_state(tools.optimizer, tools.comm), 2)

    def _factor(self, summary: Summary) -> float:
        """Return the factor that leaves ranks without a batch in this round out of the mean."""
        size = self._tools.comm.size
        return size / summary.updated if self._blocking and summary.updated else 1.0

    def _now(self) -> float:
        """Return the time. If it decides the period, wait for the GPU first."""
        if self._period.needs_times:
            synchronize_devices(self.fragments.all[0].replica)
        return time.perf_counter()

    # -- a round that ends early -----------------------------------------------------------------

    def finish(self, summary: Summary) -> None:
        if self._outer.finishes_with_mean:
            self._discard_in_flight()  # the replicas still contain these deltas
            self._settle_all(summary)
            self._tools.average_model()
        else:
            self._exchange_all(summary)
        if self._age > 0 or self._outer.finishes_with_mean:
            self._short_rounds += 1
        self.in_sync = True
        self._age = 0
        self._check_short_rounds()

    def _discard_in_flight(self) -> None:
        for fragment in self.fragments.in_flight():
            fragment.receive(apply=False)

    def _exchange_all(self, summary: Summary) -> None:
        for fragment in self.fragments.in_flight():
            self._apply(fragment)
        self._prepare_exchange(summary)
        resting = self._settle_all(summary)
        for fragment in self.fragments.all:
            fragment.send(self._factor(summary), True, resting, postponed={})
        for fragment in self.fragments.all:
            fragment.receive()

    def _settle_all(self, summary: Summary) -> set[int]:
        replicas = self.fragments.replicas if self._watches else []
        return self.writes.settle(replicas, self._factor(summary), final=True)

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

    # -- saving and loading ----------------------------------------------------------------------

    def gather_state(self) -> None:
        self.writes.load_state_dict({})
        self._trainable.load([])
        self.fragments.gather_state()

    def state_dict(self) -> dict[str, Any]:
        state = {"pace": self._period.state_dict(), "rounds": self._rounds}
        if self.in_sync and not self.writes.has_writes():
            return state
        activity = {**self.writes.state_dict(), "trainable": self._trainable.indices()}
        return {**state, "age": self._age, "activity": activity, **self.fragments.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._discard_in_flight()
        self._period.load_state_dict(state.get("pace", {}))
        self._rounds = state.get("rounds", 0)
        self._age = min(state.get("age", 0), self._period.every - 1)  # the period may be shorter
        self.in_sync = "age" not in state
        self.fragments.load_state_dict(state)
        activity = state.get("activity", {"moved": list(state.get("anchors", ()))})
        self.writes.load_state_dict(activity)
        self._trainable.load(activity.get("trainable", []))
