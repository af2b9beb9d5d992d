"""What one job does to join a shared run, end a round and leave.

The first job to finish its steps marks the round as due, and every member hands in its delta. A job
that sees all of them, or has waited long enough, writes their mean and proposes the verdict. All
apply the mean that the verdict names. A job that cannot loads a state and applies the later means.

Only the link of the verdict decides. Membership, elections and timeouts merely save time and work.
"""

import io
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from itertools import chain, count
from typing import Any, BinaryIO, NamedTuple, Protocol, TypeVar

from mpitrain.checkpoint.agree import described
from mpitrain.checkpoint.format.layout import file_name
from mpitrain.errors import Damaged, Diverged, Error, Mismatch, SaveFailed, Unreadable, UsageError
from mpitrain.shared_run import blocks, decisions
from mpitrain.shared_run.decisions import LATE, MAX_JOBS, Range, RoundResult, WorkFile, patience
from mpitrain.shared_run.store import FINISHED, SETTINGS, Store, read_record, write_record
from mpitrain.utils.log import get_logger

LOG = get_logger("mpitrain.shared_run")
CACHE_SECONDS = 90.0  # until a client must see a new file; NFS's acdirmax is 60 by default
RECENT_ROUNDS = 8  # whose times count
T = TypeVar("T")


class Delta(NamedTuple):
    file: BinaryIO  # after the header
    share: float
    last: bool  # its job has left


class BadDelta(Exception):
    """The arguments are the job and the reason."""


class Model(Protocol):
    """The run's weights after the last round, and what this job has trained since."""

    checksum: int

    def write_delta(self, file: BinaryIO, last: bool) -> None: ...
    def merge(self, deltas: Mapping[str, Delta], file: BinaryIO) -> None: ...
    def apply(self, mean: BinaryIO) -> None: ...
    def save(self, directory: str, rounds: int, record: dict[str, Any]) -> None: ...
    def load(self, path: str) -> dict[str, Any]: ...  # returns the record


class Member:
    """One job of a run that ends after `total` samples. `clock` is like the module `time`."""

    def __init__(
        self, store: Store, model: Model, job: str, total: int, save_every: int, clock: Any = time
    ) -> None:
        self.job, self.round, self.samples, self.stopped = job, 0, 0, False
        self.trained: list[Range] = []  # the positions of these samples
        self.keep_every: int | None = None
        self.defers_saves = False  # `end_round` leaves them to `save` and `close`
        self.is_save_due = False
        self.others = 0  # the samples of the other members in the last round
        self.seconds = dict.fromkeys(("delta", "merge", "state"), 0.0)  # the last of each
        self._store, self._model, self._clock = store, model, clock
        self._total, self._is_final = total, False
        self._save_every = save_every
        self._since = clock.time()
        self._is_member = False
        self._is_current = False  # the model has the weights after `self.round` rounds
        self._damaged: set[int] = set()  # states
        self._last_claim: list[Range] = []
        self._misses = 0
        self._longest_steps = deque[list[float]]([[]], RECENT_ROUNDS)  # two of each round
        self._written: dict[str, bytes] = {}  # in this round; NFS would fetch them again
        self._stepped_at = self._polled_at = clock.perf_counter()

    @property
    def finished(self) -> bool:
        return self.samples >= self._total or self._is_final

    def is_same_run(self) -> bool:
        return bool(self._store.read(SETTINGS) == self._settings)

    def discard(self) -> None:
        """Load a state again before the next round or save."""
        self._is_current = False

    def agree_on(self, settings: dict[str, Any]) -> dict[str, Any]:
        """Return the settings of the run, which are these if it is new."""
        store = self._store
        if store.states() and not self._wait(lambda: store.read(SETTINGS), patience(0)):
            raise Mismatch(f"{store.path} has checkpoints of another run: give a new directory")
        store.make_directory("work")  # a purge may remove empty ones
        store.make_directory("verdicts")
        if store.read(SETTINGS) is None:
            with self._unless(lambda: store.read(SETTINGS)):
                store.propose(SETTINGS, {**settings, "first job": self.job}, 0)
        self._settings: dict[str, Any] = self._expect(lambda: store.read(SETTINGS), SETTINGS)
        return self._settings

    def join(self) -> None:
        """Get the run's state and enter the open round, unless the run is finished or stopped."""
        listing = self._store.look()
        self.stopped = listing.stopped
        self._is_member = not (listing.stopped or listing.finished)
        if not self._store.names("verdicts"):  # a purge may have taken the first, and all states
            self._save_if_missing()
        self._catch_up()
        listing = self._store.look()
        deltas, others = listing.deltas(self.round), listing.members - {self.job}
        is_full = len(deltas | others) >= MAX_JOBS
        is_due = is_full or listing.finishing or self.job in deltas or deltas and not others
        if self._is_member and not self.finished and is_due:
            self.end_round({"samples": 0})  # drops dead members, and counts those that have left
            younger = sum(each["since"] > self._since for each in self._members())
            if len(self._store.look().members) - younger > MAX_JOBS:
                raise UsageError(
                    f"{self._store.path} has {MAX_JOBS} running jobs, which is the limit: start "
                    "fewer and larger jobs"
                )

    def claim(self, length: int, size: int, batches: int) -> list[Range]:
        def attempt() -> list[Range]:
            start = max((end for _, end in self.trained + self._last_claim), default=0)
            if blocks.create(self._store, self.job, start, self.round) and self.round:
                LOG.warning("%s/blocks was lost: this round's samples may repeat", self._store.path)
            return blocks.claim(self._store, self.job, length, size, batches, self.trained)

        self._store.refresh(SETTINGS)
        self._last_claim = self._expect(attempt, "blocks")
        return self._last_claim[:]

    def step(self) -> bool:
        """Note a training step, and return whether another job ends the round."""
        now = self._clock.perf_counter()
        self._longest_steps[-1] = sorted([*self._longest_steps[-1], now - self._stepped_at])[-2:]
        self._stepped_at = now
        if now - self._polled_at < decisions.POLL_SECONDS:
            return False
        self._polled_at = now
        listing = self._store.look()
        self.stopped = listing.stopped
        return decisions.is_round_due(listing, self.round)

    def end_round(self, work: dict[str, Any]) -> None:
        """Hand in the delta, and enter the next round. For `work`, see `RoundResult.counted`."""
        self._hand_in(work)
        if self._is_overtaken():
            return self._catch_up()
        verdict = self._decide()
        self._note_misses(verdict, work)
        self._catch_up()
        listing = self._store.look()
        self.stopped = listing.stopped
        others = verdict.counted.keys() & listing.members - {self.job}
        self.others = sum(verdict.counted[job]["samples"] for job in others)
        self._longest_steps.append([])
        can_defer = self.defers_saves and not self.is_save_due
        if self.finished and not can_defer:
            self.close()
        elif verdict.merger == self.job:
            self._prune(listing)
            is_due = decisions.is_state_due(listing, verdict.round + 1, self._save_every)
            self.is_save_due |= is_due or self._is_kept()
        if self.is_save_due and not can_defer:
            self.save()

    def save(self) -> None:
        self.is_save_due = False
        self._register(self.seconds["state"])
        self._save()
        self._catch_up()

    def leave(self, work: dict[str, Any], unused: Sequence[Range]) -> None:
        """Hand in the delta without ending the round. Any job merges it, even a much later one."""
        self._is_member = False
        try:
            self._hand_in(work)
        finally:
            self._store.remove(f"work/member.{self.job}")
        blocks.give_back(self._store, self.job, unused)

    def close(self) -> None:
        """Save a state, because the other members may be dead. The last job first merges."""
        self.is_save_due = False
        if self._verdict() and (listing := self._store.look()).members and not listing.finishing:
            return  # they are alive, and ahead
        self._catch_up()
        listing = self._store.look()
        is_last = bool(listing.deltas(self.round)) and (self.stopped or not listing.members)
        while (is_last or listing.finishing) and not self.finished:
            self._note_misses(self._decide(), {"samples": 0})
            self._catch_up()
            is_last = False
        self._save_if_missing()
        self._prune(listing := self._store.look())
        if self.finished and not listing.finished:
            self._store.touch(FINISHED)

    # -- deciding a round ------------------------------------------------------------------------

    def _verdict(self) -> RoundResult | None:
        return self._store.verdict(self.round)

    def _is_overtaken(self) -> bool:
        """Return whether this round was decided so long ago that a purge removed its verdict."""
        return bool(self._states_from(self.round + 1)) and not self._verdict()

    def _hand_in(self, work: dict[str, Any]) -> None:
        store, last = self._store, self.stopped or not self._is_member
        if not self.is_same_run():
            raise Mismatch(f"{store.path} was removed or replaced: start this job again")
        if self._verdict() or not (self._is_member or work["samples"]):
            return
        if self._is_member:
            store.touch(WorkFile(self.round, "due", "all").name)
        if WorkFile(self.round, "delta", self.job).name in self._written:  # it has joined again
            return
        with self._unless(self._verdict), self._timed("delta"), self._write("delta", last) as file:
            write_record(file, {"work": work, "base": self._model.checksum, "last": last})
            if work["samples"]:
                self._model.write_delta(file, last)

    @contextmanager
    def _write(self, kind: str, durable: bool) -> Iterator[BinaryIO]:
        name = WorkFile(self.round, kind, self.job).name
        buffer = io.BytesIO()
        yield buffer
        self._written[name] = buffer.getvalue()
        with self._store.publish(name, self.round, durable) as file:
            file.write(self._written[name])

    def _open(self, kind: str, job: str) -> BinaryIO:
        name = WorkFile(self.round, kind, job).name
        return io.BytesIO(self._written[name]) if name in self._written else self._store.open(name)

    def _decide(self) -> RoundResult:
        def is_complete() -> bool:
            listing = self._store.look()
            return listing.members <= listing.deltas(self.round) or bool(self._verdict())

        if not self._wait(is_complete, patience(0)):
            self._wait(is_complete, patience(self._slowest()) - patience(0))
        seconds = max(self.seconds["merge"], 2 * self.seconds["delta"])
        self._once("merger", self._merge, self._verdict, seconds)
        verdict = self._expect(self._verdict, f"verdicts/{self.round}")
        self._written.clear()
        if not self._is_current and verdict.checksum == self._model.checksum:  # it has merged
            self._advance(verdict)
        return verdict

    def _merge(self) -> None:
        store, listing = self._store, self._store.look()
        if self._verdict():  # then the listing may lack its deltas
            return
        jobs = listing.deltas(self.round)
        left_out = dict.fromkeys(sorted(listing.members - jobs), LATE)
        for job in left_out:
            store.remove(f"work/member.{job}")
        with self._timed("merge"):
            while True:
                try:
                    counted = self._write_mean(sorted(jobs - left_out.keys()))
                    break
                except BadDelta as error:
                    job, reason = error.args
                    left_out[job] = reason
            self._apply(self.job)
        verdict = RoundResult(
            round=self.round,
            samples=self.samples + sum(work["samples"] for work in counted.values()),
            merger=self.job,
            checksum=self._model.checksum,
            time=round(self._clock.time(), 3),
            counted=counted,
            left_out=left_out,
            seconds=round(self.seconds["merge"], 3),
            final=listing.finishing,
        )
        store.propose(f"verdicts/{self.round}", verdict._asdict(), self.round)

    def _write_mean(self, jobs: Sequence[str]) -> dict[str, Any]:
        """Return the work of the jobs that count. Raises BadDelta."""
        with ExitStack() as stack:
            files, headers = {}, {}
            for job in jobs:
                with reading_delta(job):
                    files[job] = stack.enter_context(self._open("delta", job))
                    headers[job] = read_record(files[job])
                if headers[job]["base"] != self._model.checksum:
                    raise BadDelta(job, "it starts from other weights")
            shares = decisions.shares({job: headers[job]["work"]["samples"] for job in jobs})
            deltas = {job: Delta(files[job], shares[job], headers[job]["last"]) for job in shares}
            with self._write("mean", durable=True) as mean:
                self._model.merge(deltas, mean)
        return {job: headers[job]["work"] for job in shares}

    def _note_misses(self, verdict: RoundResult, work: dict[str, Any]) -> None:
        left_out = dict(verdict.left_out)
        if self.job in verdict.counted:
            self._misses = 0
        elif work["samples"]:
            self._misses += 1
            left_out.setdefault(self.job, LATE)
        for job, reason in left_out.items():
            LOG.warning("round %d leaves out the delta of job %s: %s", verdict.round, job, reason)
        if left_out.get(self.job) == decisions.NOT_FINITE:
            self._is_current = False  # the optimizer's state is not finite either
        if self._misses >= decisions.MAX_MISSES:
            kind = Diverged if left_out[self.job] == decisions.NOT_FINITE else Error
            raise kind(
                f"{self._misses} deltas in a row of job {self.job} were left out, the last because "
                f"{left_out[self.job]}: check its loss, its nodes and their access to "
                f"{self._store.path}"
            )

    # -- following the verdicts ------------------------------------------------------------------

    def _catch_up(self) -> None:
        """Apply all verdicts, starting from a state if need be."""
        failed, oldest, problem = -1, 0, "no checkpoint is valid"
        while True:
            if not self._is_current:
                self._load(oldest, problem)
            if (verdict := self._verdict()) is None:
                if not self._is_overtaken():
                    break
                self._is_current = False
                continue
            if self.job not in verdict.counted:  # or the others might stay ahead for ever
                self._register(self.seconds["state"] + verdict.seconds)
            try:
                self._follow(verdict)
            except (OSError, Damaged) as error:
                problem = f"cannot apply the mean of round {self.round}: {described(error)}"
                LOG.warning("%s; loading the newest checkpoint", problem)
                if failed == self.round or isinstance(error, FileNotFoundError):
                    oldest = self.round + 1
                failed = self.round
        self._register()
        self._stepped_at = self._polled_at = self._clock.perf_counter()

    def _follow(self, verdict: RoundResult) -> None:
        mean = WorkFile(self.round, "mean", verdict.merger)
        self._wait(lambda: decisions.can_follow(self._store.look(), mean), CACHE_SECONDS)
        self._apply(verdict.merger)
        if self._model.checksum != verdict.checksum:
            raise Damaged(f"the result differs from that of job {verdict.merger}")
        self._advance(verdict)

    def _apply(self, merger: str) -> None:
        self._is_current = False
        with self._open("mean", merger) as mean:
            self._model.apply(mean)

    def _advance(self, verdict: RoundResult) -> None:
        self.round, self.samples, self._is_current = verdict.round + 1, verdict.samples, True
        self.trained = decisions.join_ranges([*self.trained, *verdict.ranges])
        self.seconds["merge"], self._is_final = verdict.seconds, verdict.final

    def _load(self, oldest: int, problem: str) -> None:
        while not self._is_current:
            number = max(self._states_from(oldest) or self._ask_for_state(oldest, problem))
            self._register(self.seconds["state"])
            try:
                with self._timed("state"):
                    record = self._model.load(self._store.locate(file_name(number)))
                self.samples, self._is_final = record["samples"], record.get("final", False)
                self.trained = blocks.trained(self._store, number, record)
                self.round, self._is_current = number, True
            except (Damaged, Unreadable) as error:
                if number in self._store.states():  # else it was pruned meanwhile
                    if isinstance(error, Unreadable):
                        raise
                    LOG.warning("skipping a damaged checkpoint: %s", error)
                self._damaged.add(number)

    def _ask_for_state(self, oldest: int, problem: str) -> list[int]:
        newest = max(0, oldest - 1, *self._damaged)
        self._store.touch(WorkFile(newest, "wanted", self.job).name)
        self._store.remove(f"work/member.{self.job}")
        seconds = 3 * patience(self._slowest() + self.seconds["state"])
        if states := self._wait(lambda: self._states_from(oldest), seconds):
            return states
        raise Damaged(
            f"{self._store.path}: {problem}, and no job has saved a newer checkpoint: start a run "
            "in a new directory, with a checkpoint of this one as start_from"
        )

    # -- states ----------------------------------------------------------------------------------

    def _states_from(self, oldest: int) -> list[int]:
        return [x for x in self._store.states() if x >= oldest and x not in self._damaged]

    def _save_if_missing(self) -> None:
        def is_needless() -> object:
            return self._states_from(self.round) or self._verdict()

        self._once("saver", self._save, is_needless, self.seconds["state"])

    def _is_kept(self) -> bool:
        return bool(self.keep_every and self.round and self.round % self.keep_every == 0)

    def _save(self) -> None:
        store, name = self._store, file_name(self.round)
        partial = WorkFile(self.round, "state", self.job).name
        beside = f"{self.round}.partial.{self.job}"
        progress = {"samples": self.samples, "trained": self.trained, "final": self._is_final}
        record = progress | {"settings": self._settings}
        with self._unless(lambda: self._states_from(self.round)), self._timed("state"):
            try:
                store.make_directory(partial)
                self._model.save(store.locate(partial), self.round, record)
                while self._damaged:  # they must not count as one of the two that stay
                    store.remove(file_name(self._damaged.pop()))
                if self._is_kept():
                    store.touch(name.replace(".h5", ".pin"))
                with suppress(FileNotFoundError):  # a lost reply; otherwise the link fails
                    store.rename(f"{partial}/{name}", beside)
                store.link(beside, name)
            finally:
                store.remove(beside)
                store.remove(partial)
        self._prune(store.look())

    def _prune(self, listing: decisions.Listing) -> None:
        states, files = decisions.obsolete(listing, self.round)
        newest = max(listing.states, default=-1)
        partial = [name for name, number in listing.partial_states.items() if number <= newest]
        for name in [*map(file_name, states), *partial, *(file.name for file in files)]:
            self._store.remove(name)

    # -- waiting for other jobs ------------------------------------------------------------------

    def _register(self, busy: float = 0.0) -> None:
        """Ask the others to wait for a step and a delta of this job, after `busy` seconds."""
        if self._is_member:
            record = {"since": self._since, "seconds": busy + self._response_seconds()}
            self._store.touch(f"work/member.{self.job}", record)

    def _members(self) -> Iterator[dict[str, Any]]:
        for job in sorted(self._store.look().members):
            with suppress(OSError, Damaged):  # it is being written or removed
                if record := self._store.read(f"work/member.{job}"):
                    yield record

    def _response_seconds(self) -> float:
        return decisions.typical(chain(*self._longest_steps)) + self.seconds["delta"]

    def _slowest(self) -> float:
        return max([self._response_seconds(), *(each["seconds"] for each in self._members())])

    def _once(
        self, role: str, action: Callable[[], None], is_done: Callable[[], object], seconds: float
    ) -> None:
        """Let one job run `action`, and another whenever it takes much longer than `seconds`.

        No job knows how long the first save takes, so a saver shows that it is alive.
        """
        if is_done():
            return
        with self._unless(is_done):
            for attempt in count(1):
                name = WorkFile(self.round, role, str(attempt)).name
                self._store.propose(name, {"job": self.job}, self.round, durable=False)
                winner = None
                with suppress(Damaged):  # by a crash of the file server
                    winner = self._store.read(name)
                if winner == {"job": self.job}:
                    with self._store.heartbeat(name) if role == "saver" else nullcontext():
                        return action()
                deadline = self._clock.perf_counter() + patience(decisions.MAX_SECONDS)
                while self._clock.perf_counter() < deadline:
                    beat = self._store.modified(name)
                    if self._wait(is_done, attempt * patience(seconds)):
                        return
                    if self._store.modified(name) == beat:
                        break

    def _wait(self, probe: Callable[[], T], seconds: float) -> T:
        for interval in decisions.poll_intervals(seconds):
            if result := probe():
                return result
            self._clock.sleep(interval)
        return probe()

    def _expect(self, probe: Callable[[], T | None], name: str) -> T:
        if result := self._wait(probe, CACHE_SECONDS):
            return result
        raise Damaged(f"{self._store.locate(name)} has disappeared: restore it, or start a new run")

    @contextmanager
    def _unless(self, is_done: Callable[[], object]) -> Iterator[None]:
        """Ignore a failure if another job has done the work, and then pruned this job's files."""
        try:
            yield
        except OSError, SaveFailed:
            if not self._wait(is_done, patience(0)):
                raise

    @contextmanager
    def _timed(self, what: str) -> Iterator[None]:
        start = self._clock.perf_counter()
        try:
            yield
        finally:
            self.seconds[what] = self._clock.perf_counter() - start


@contextmanager
def reading_delta(job: str) -> Iterator[None]:
    try:
        yield
    except Damaged:
        raise BadDelta(job, "it is damaged") from None
    except OSError as error:
        raise BadDelta(job, f"it cannot be read ({error.strerror})") from None
