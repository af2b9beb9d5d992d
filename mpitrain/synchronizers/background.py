"""Clerk: a thread that stands in for its rank while that computes, so that the others go on.

    rank    computes ....... hands in   computes ......... hands in
    clerk   tell  tell  tell  tell ACT  tell  tell  tell  tell ACT

All clerks tell each other a short row, again and again, in step. Each reads the same table, so all
know at the same moment what is to be done together, and do it, whether their rank has come or not.
Before the ranks themselves meet, each lets its clerk know; when all have, the clerks end.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch

from mpitrain.runtime.exit_hooks import on_shutdown
from mpitrain.synchronizers.rounds import Tools

ROUND = 64  # steps of the fastest rank between two control words
TRAINS, MEETS, DONE = range(3)  # where a rank is; done: it has no batch left
SOONEST, LATEST = 0.0005, 0.02  # seconds between two tables
FIRST, NEXT = 0.5, 0.02  # of the time between the last two acts, until the next may be due
LONGEST = 0.2  # seconds until the first table after an act


class Said(NamedTuple):
    """What one rank's clerk tells."""

    place: float  # TRAINS, MEETS or DONE
    given: float  # how many times the rank has handed in something that has not left
    steps: float  # how many steps it has made
    wish: float  # whether all are to meet soon
    late: float  # whether the time of grace is over, by this clerk's clock
    more: tuple[float, ...]  # what the way adds


class Clerk:
    """The clerk of one rank.

    say(place): what this rank tells, with `news` held. act(table): do what is due, and return
    whether anything was; collective, in the clerk's thread. use(): what the rank does with news
    while it waits.
    """

    def __init__(
        self,
        tools: Tools,
        say: Callable[[int], Said],
        act: Callable[[list[Said]], bool],
        use: Callable[[], None],
    ) -> None:
        self.news = threading.Condition()  # guards what the rank and its clerk share
        self.due = False  # whether the ranks are to meet for the control word
        self.made = 0  # steps that the model has made, see `taken`
        self.late = 0  # what this rank has handed in too late
        self._lane, self._arrivals = tools.lane("clerks"), tools.lane("arrivals")
        self._rank, self._size = tools.comm.rank, tools.comm.size
        self._say, self._act, self._use = say, act, use
        self._place = TRAINS
        self._called = threading.Event()  # the rank has news for it
        self._brought = False  # it has news for the rank, under `news`
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None
        self._apart = 0.0  # seconds between two acts, as far as is known
        on_shutdown(weakref.WeakMethod(self.end))

    def pop_steps(self) -> int:
        """Return how many steps the model has made since this was last called."""
        with self.news:
            made, self.made = self.made, 0
        return made

    def begin(self) -> None:
        """Let it work, if it does not. Local, on all ranks."""
        if self._thread is None:
            self._place, self.due = TRAINS, False
            self._thread = threading.Thread(target=self._work, name="mpitrain clerk", daemon=True)
            self._thread.start()

    def tell_soon(self) -> None:
        """The rank has handed in what others may wait for."""
        self._called.set()

    def bring(self) -> None:
        """Let the rank look again, if it waits. In the clerk's thread, with `news` held."""
        self._brought = True
        self.news.notify_all()

    def wait(self, ended: Callable[[], bool]) -> None:
        """Return once ended(), which is called with `news` held. Raises what the clerk has met."""
        while True:
            with self.news:
                self._brought = False
            self._use()
            with self.news:
                if self._error is not None:
                    raise self._error
                if ended():
                    return
                self.news.wait_for(lambda: self._brought)  # perhaps since it was used

    def gather(self, done: bool) -> None:
        """Return when all ranks have called it, and all clerks have ended. Collective.

        done: this rank has no batch left.
        """
        self.begin()
        thread = self._thread
        assert thread is not None
        # under way until the last rank comes: so the engine notices if one never does
        arrived = self._arrivals.all_reduce(torch.zeros(1, device="cpu"), what="who comes to meet")
        with self.news:
            self._place = DONE if done else MEETS
        self._called.set()
        self.wait(lambda: self._thread is None)
        arrived.wait()
        thread.join()
        self._use()

    def end(self) -> None:
        """The program ends: wait for the others, whose clerks need this one. Collective."""
        if self._thread is not None and self._error is None:
            self.gather(done=True)

    def _work(self) -> None:
        try:
            acted, first = time.monotonic(), -1.0
            while True:
                self._called.clear()
                with self.news:
                    said = self._say(self._place)
                table = self._tell(said)
                if all(row.place != TRAINS for row in table) and not any(
                    row.given for row in table
                ):
                    break
                most = max(row.steps for row in table)
                first = most if first < 0 else first
                self.due = self.due or most - first >= ROUND or any(row.wish for row in table)
                if self._act(table):
                    now = time.monotonic()
                    # one that comes late is not to delay the next
                    self._apart = min(now - acted, 1.2 * self._apart or now - acted)
                    acted = now
                    if self._place == TRAINS:
                        self._called.wait(min(FIRST * self._apart, LONGEST))
                else:
                    # the last rank to come is known at once if the clerks of others listen by then
                    self._called.wait(
                        SOONEST if said.given else min(max(NEXT * self._apart, SOONEST), LATEST)
                    )
        except BaseException as error:  # the rank is to raise it
            self._error = error
        with self.news:
            if self._error is None:
                self._thread = None
            self.bring()

    def _tell(self, mine: Said) -> list[Said]:
        """Return what all clerks tell. Collective."""
        row = [*mine[:-1], *mine.more]
        table = torch.zeros(self._size, len(row), dtype=torch.float64, device="cpu")
        table[self._rank] = torch.tensor(row, dtype=torch.float64)
        self._lane.all_reduce(table.view(-1), op="sum", what="who is there").wait()
        return [
            Said(place, given, steps, wish, late, tuple(more))
            for place, given, steps, wish, late, *more in table.tolist()
        ]


def training(table: Sequence[Said]) -> list[int]:
    """Return the ranks that others may wait for."""
    return [rank for rank, row in enumerate(table) if row.place == TRAINS]
