"""Runs the protocol of a shared run in one process, on a faulty file system and a virtual clock.

Each job is a thread, of which one runs at a time, so a seed fixes the whole schedule. Before each
file operation a job may be killed or frozen, or find the disk full. Its listings and failed lookups
may be outdated, the reply to a rename may be lost, and a delta may be damaged or not finite.
Hard links work only within a directory. Old files may be purged, and an older copy may come back.
"""

import errno
import heapq
import io
import json
import random
import threading
import zlib
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise

from mpitrain.checkpoint.format.layout import file_name
from mpitrain.errors import Damaged, Error
from mpitrain.shared_run import blocks
from mpitrain.shared_run.decisions import NOT_FINITE, join_ranges
from mpitrain.shared_run.member import BadDelta, Member, reading_delta
from mpitrain.shared_run.store import FINISHING, Store, read_record, write_record

LENGTH, EVERY, SAVE_EVERY = 23, 3, 2
MAX_OPERATIONS = 100_000  # a schedule needs a few hundred


class Killed(BaseException):
    pass


@dataclass
class Faults:
    """Probabilities, for each file operation or delta."""

    kill: float = 0.0
    freeze: float = 0.0
    full: float = 0.0
    stale: float = 0.0
    bad_delta: float = 0.0


class World:
    def __init__(self, seed, total=60):
        self.random, self.total = random.Random(seed), total
        self.files, self.now, self.operations = {}, 0.0, 0  # files: {directory: {name: bytes}}
        self.modified, self.beating, self.purged = {}, {}, {}  # by name: time, job and bytes
        self.weights = {}  # by the number of rounds, as first seen in any job
        self.trained, self.errors, self.seen = [], [], Counter()
        self._queue, self._threads, self._idle = [], [], threading.Semaphore(0)

    def start(self, job, at=0.0):
        def main():
            job.turn.acquire()
            try:
                job.main()
            except Killed:
                self.seen["killed"] += 1
            except Exception as error:
                self.errors.append(error)
            self._next().release()

        heapq.heappush(self._queue, (self.now + at, job.name, job.turn))
        self._threads.append(threading.Thread(target=main, daemon=True))
        self._threads[-1].start()
        return job

    def run(self):
        self._next().release()
        self._idle.acquire()
        while self._threads:
            self._threads.pop().join()

    def sleep(self, job, seconds):
        heapq.heappush(self._queue, (self.now + seconds, job.name, job.turn))
        self._next().release()
        job.turn.acquire()

    def _next(self):
        if not self._queue:
            return self._idle
        self.now, _, turn = heapq.heappop(self._queue)
        return turn

    def purge(self, before):
        """Remove the files that were last written or refreshed `before` that time."""
        for directory, names in self.files.items():
            for base in list(names):
                name = f"{directory}/{base}".lstrip("/")
                if name not in self.files and self.modified[name] < before:
                    self.purged[name] = names.pop(base)

    def copy_over(self, older):
        """Leave what a copy of the run into its `older` files would."""
        for directory, names in older.items():
            self.files[directory] = names | self.files.get(directory, {})

    def verdicts(self):
        found = {name.removeprefix("verdicts/"): x for name, x in self.purged.items()}
        found = {k: x for k, x in (self.files.get("verdicts", {}) | found).items() if k.isdecimal()}
        return [json.loads(found[str(number)]) for number in range(len(found))]


class Client(Store):
    """The single file operations of `Store`, in memory."""

    def __init__(self, job):
        self.path, self._job, self._world = "run", job, job.world
        self._cache = {}  # directory: (expiry, names)

    def locate(self, name):
        return name

    def names(self, directory):
        self._job.operation()
        world = self._world
        if self._cache.get(directory, (0,))[0] <= world.now:
            seconds = world.random.uniform(0, 2.5) * self._job.happens("stale")
            self._cache[directory] = world.now + seconds, list(world.files.get(directory, ()))
        return self._cache[directory][1]

    def open(self, name):
        directory, _, base = name.rpartition("/")
        if base not in self.names(directory):
            raise OSError(errno.ENOENT, "missing")
        return _file(name, self._get(name))

    @contextmanager
    def create(self, name, durable=False):
        self._job.operation()
        self._put(name, b"")
        yield (file := _file(name))
        self._job.operation()
        if self._job.happens("full"):
            raise OSError(errno.ENOSPC, "no space left on device")
        directory, _, base = name.rpartition("/")
        if base in self._world.files.get(directory, ()):
            self._put(name, file.getvalue())
        elif file.getvalue():
            raise OSError(errno.ESTALE, "stale file handle")

    def make_directory(self, name):
        self._job.operation()
        self._put(name, b"")
        self._world.files.setdefault(name, {})

    def link(self, source, target, durable=True):
        self._job.operation()
        data, (directory, _, base) = self._get(source), target.rpartition("/")
        assert source.rpartition("/")[0] == directory, "a link across directories"
        if ".delta." in target and self._job.happens("bad_delta"):
            data = data[: self._world.random.randrange(len(data) - 1)]
        if base not in self._world.files.get(directory, ()):
            self._put(target, data)

    def rename(self, source, target):
        self._job.operation()
        files, data = self._world.files, self._get(source)
        if files.get(target):
            raise OSError(errno.ENOTEMPTY, "not empty")
        if source in files:
            files[target] = files.pop(source)
            self._world.modified.update({f"{target}/{x}": self._world.now for x in files[target]})
        self._drop(source)
        self._put(target, data)
        self._world.modified[target] = self._world.modified[source]
        if self._job.happens("freeze"):  # the reply is lost, and the client asks again
            raise OSError(errno.ENOENT, "missing")

    def remove(self, name):
        self._job.operation()
        self._drop(name)

    def refresh(self, name):
        self._job.operation()
        self._world.modified[name] = self._world.now

    def modified(self, name):
        self._job.operation()
        job = self._world.beating.get(name)
        return self._world.now if job and not job.frozen else None

    @contextmanager
    def heartbeat(self, name):
        self._world.beating[name] = self._job
        try:
            yield
        finally:
            self._world.beating.pop(name, None)

    def _get(self, name):
        directory, _, base = name.rpartition("/")
        if base not in self._world.files.get(directory, ()):
            raise OSError(errno.ENOENT, "missing")
        return self._world.files[directory][base]

    def _put(self, name, data):
        directory, _, base = name.rpartition("/")
        if directory and directory not in self._world.files:
            raise OSError(errno.ENOENT, "missing")
        self._world.files.setdefault(directory, {})[base] = data
        self._world.modified[name] = self._world.now
        if base not in (names := self._cache.get(directory, (0, []))[1]):
            names.append(base)  # a client sees its own changes

    def _drop(self, name):
        directory, _, base = name.rpartition("/")
        self._world.files.pop(name, None)
        self._world.files.get(directory, {}).pop(base, None)
        if base in (names := self._cache.get(directory, (0, []))[1]):
            names.remove(base)


def _file(name, data=b""):
    file = io.BytesIO(data)
    file.name = name
    return file


class History:
    """A model whose weights are its initial value, followed by all batches that it has learned."""

    checksum = property(lambda self: zlib.crc32(repr(self.weights).encode()))

    def __init__(self, job):
        self._job, self.weights, self.delta = job, [job.name], []

    def write_delta(self, file, last):
        write_record(file, {"batches": None if self._job.happens("bad_delta") else self.delta})

    def merge(self, deltas, file):
        batches = []
        for job, delta in deltas.items():
            with reading_delta(job):
                own = read_record(delta.file)["batches"]
            if own is None:
                raise BadDelta(job, NOT_FINITE)
            batches += own
        write_record(file, {"batches": batches})

    def apply(self, mean):
        self.weights = self.weights + read_record(mean)["batches"]

    def save(self, directory, rounds, record):
        self._job.world.seen[f"saves of {rounds}"] += 1
        self._job.sleep(self._job.save_seconds)
        with self._job.store.create(f"{directory}/{file_name(rounds)}") as file:
            write_record(file, {"weights": self.weights, **record})

    def load(self, path):
        self._job.sleep(self._job.load_seconds)
        if (state := self._job.store.read(path)) is None:
            raise Damaged("missing")
        self.weights = state["weights"]
        return state


class Job:
    """The training loop around a `Member`, and its clock. It is asked to stop after `steps`."""

    def __init__(self, world, name, faults=None, size=2, seconds=0.5, steps=10**9, every=EVERY):
        self.world, self.name, self.faults = world, name, faults or Faults()
        self.size, self.seconds, self.steps, self.every = size, seconds, steps, every
        self.load_seconds, self.operations, self.dead = 0.1, 0, False
        self.save_seconds, self.frozen, self.finishes = 0, False, False
        self.entries, self.defers_saves = [], False  # the steps of further loops
        self.script = {}  # by the number of the operation: "kill", "freeze" or "stop"
        self.turn = threading.Lock()
        self.turn.acquire()
        self.store, self.model = Client(self), History(self)

    def time(self):
        return self.world.now

    perf_counter = time

    def sleep(self, seconds):
        self.world.sleep(self, seconds)

    def happens(self, fault):
        return self.world.random.random() < getattr(self.faults, fault)

    def operation(self):
        world, scripted = self.world, self.script.get(self.operations)
        self.operations += 1
        world.operations += 1
        assert world.operations < MAX_OPERATIONS, "the run makes no progress"
        self.dead = self.dead or scripted == "kill" or self.happens("kill")
        if self.dead:
            raise Killed
        if scripted == "freeze" or self.happens("freeze"):
            self.frozen = True
            self.sleep(25 if scripted else world.random.choice([0.5, 4, 10, 40]))
            self.frozen = False
        if scripted == "stop":
            self.steps = 0
        self.sleep(world.random.random() / 50)

    def main(self):
        self.member = Member(self.store, self.model, self.name, self.world.total, SAVE_EVERY, self)
        self.member.defers_saves = self.defers_saves
        self._loop()
        for steps in self.entries:
            self.steps = steps
            self._loop()
        if self.finishes:
            self.store.touch(FINISHING)
        self.member.close()
        self._check_weights()

    def _loop(self):
        member, claimed = self.member, []
        member.agree_on({"samples": self.world.total})
        member.join()
        while self.steps > 0 and not (member.finished or member.stopped):
            self._check_weights()
            claimed = claimed or member.claim(LENGTH, self.size, self.every)
            self.model.delta.append(batch := claimed.pop(0))
            self.world.trained.append(batch)
            self.sleep(self.seconds)
            self.steps -= 1
            if member.step() or len(self.model.delta) == self.every:
                member.end_round(self._work())
                self.model.delta = []
            if member.is_save_due:
                member.save()
        member.leave(self._work(), claimed)
        self.model.delta = []

    def _work(self):
        return {"samples": self.size * len(self.model.delta), "ranges": self.model.delta}

    def _check_weights(self):
        first = self.world.weights.setdefault(self.member.round, self.model.weights)
        assert self.model.weights == first, f"the run has forked in round {self.member.round}"


def random_schedule(seed):
    world = World(seed)
    pick = world.random.choice
    for name in "abcd"[: pick([2, 3, 4])]:
        faults = Faults(
            kill=pick([0, 0.003, 0.01]),
            freeze=pick([0, 0.01, 0.04]),
            full=pick([0, 0, 0.02]),
            stale=pick([0, 0.1, 1]),
            bad_delta=pick([0, 0.1]),
        )
        job = Job(world, name, faults, pick([1, 2, 3]), pick([0.05, 0.5, 2]), pick([2, 7, 99, 99]))
        job.save_seconds, job.defers_saves = pick([0, 0, 8]), pick([False, True])
        job.entries, job.finishes = pick([[], [], [1, 4]]), world.random.random() < 0.05
        job.script = pick([{}, {}, {world.random.randrange(60): "stop"}])
        world.start(job, at=pick([0, 0, 1, 6]))
    world.run()
    return world


def finish_and_check(world):
    """Let a later job finish the run, and check the invariants. Return the verdicts."""
    for error in world.errors:
        is_full = getattr(error, "errno", None) == errno.ENOSPC
        if not (is_full or isinstance(error, Error) and "deltas in a row" in str(error)):
            raise error
    earlier, world.errors = world.verdicts(), []
    last = world.start(Job(world, "last", size=4))
    world.run()
    for error in world.errors:
        raise error
    verdicts, learned = world.verdicts(), []
    assert verdicts[: len(earlier)] == earlier
    for number, verdict in enumerate(verdicts, 1):
        learned += [batch for work in verdict["counted"].values() for batch in work["ranges"]]
        is_last = verdict["samples"] >= world.total or verdict["final"]
        assert is_last == (number == len(verdicts))
        assert number not in world.weights or world.weights[number][1:] == learned
        world.seen.update(verdict["left_out"].values())
    for batches in learned, world.trained:
        assert all(a[1] <= b[0] for a, b in pairwise(sorted(batches))), "samples are used twice"
    assert json.loads(world.files[""][file_name(len(verdicts))])["weights"][1:] == learned
    assert last.member.finished and "finished" in world.files[""]
    assert sum(name.endswith(".h5") for name in world.files[""]) <= 2
    assert not [name for name in world.files[""] if ".partial." in name]
    assert not [name for name in world.files["work"] if ".delta." in name]
    return verdicts


def lost_samples(world):
    observer = Job(world, "observer")
    observer.operation = lambda: None
    works = [work for verdict in world.verdicts() for work in verdict["counted"].values()]
    counted = join_ranges(tuple(batch) for work in works for batch in work["ranges"])
    return blocks.claimed(observer.store) - sum(end - start for start, end in counted)
