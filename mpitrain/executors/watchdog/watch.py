"""The watch: a thread that says what this rank is doing, and finds out what the others are.

Once a second it writes this rank's status page, answers the questions of other ranks on a
communicator of its own, and warns of a wait that has grown long. If it cannot, because C code holds
Python's lock, faulthandler's timer writes the rank's stacks into the run directory. When a wait
reaches its deadline the engine asks it for an explanation: which ranks have not arrived, what they
are doing instead, whether their calls differ from ours (`blame` puts that into words).

The pages of this node are read from its memory, so a killed or stopped rank is described by its
last page. Ranks of other nodes are asked through MPI where the thread level allows it, else their
pages are read from the run directory, where one rank of each node copies them.
"""

import contextlib
import faulthandler
import math
import os
import socket
import sys
import threading
import time

from mpitrain import trace
from mpitrain.errors import Disagreement, PeerFailed
from mpitrain.executors.watchdog import blame
from mpitrain.executors.watchdog.deadlock import DeadlockDetector, describe_call
from mpitrain.executors.watchdog.place import Place
from mpitrain.executors.watchdog.remote_status import MAX_PEERS, RemoteStatus
from mpitrain.executors.watchdog.status import (
    Page,
    fate,
    page_path,
    process_space,
    publish_page,
    read_pages,
)
from mpitrain.utils import gpu_threads

PERIOD = 1.0         # seconds between two looks
COPY_EVERY = 5.0     # seconds between two copies into the run directory
STUCK_AFTER = 4.0    # seconds without Python's lock: all stacks go into the run directory
EXCUSED = 3600.0     # seconds for which an announcement counts
MUTE = 120.0         # seconds in which an announced rank's page stood still: it is not believed
PATIENCE = 2.0       # seconds that an answer may take
FRESH = 5.0          # seconds that this node's pages may take to be newer than a failure
ASK_EVERY = 4        # looks at a wait between two questions whether it will ever end


class Watch:
    """Watches one Communicator's engine. Local, but every rank must run one to be asked.

    comm: an mpi4py communicator of its own, or None where MPI allows one thread only.
    run: a name of this run, the same on all ranks. directory: where this node's pages lie.
    run_dir: the run directory, '' if there is none. leader: whether this rank copies the node's
    pages. warn_after: seconds of one wait until it is told.
    """

    def __init__(self, engine, comm, rank, size, directory, *, run="", run_dir="", leader=False,
                 warn_after=60.0):
        self.engine = engine
        self.rank = rank
        self.size = size
        self.step, self._before, self._since = None, 0, 0  # done: in all, before this start, since
        self.patient_until = 0.0  # see `be_patient`
        self._announced = []   # (what, since when) that does not count against anybody's deadline
        self._questions = None if comm is None else RemoteStatus(comm, self.content)
        self._run = run
        self._directory = directory
        self._run_dir = run_dir
        self._leader = leader
        self._warn_after = warn_after
        self._copied = 0.0
        self._host, self._processes = socket.gethostname(), process_space()
        self._page = Page(page_path(directory, rank))
        self._place = Place()
        self._standstill = DeadlockDetector(rank, size)
        self._looked = {}      # (lane, place) of a long wait: when to look at it again
        self._heard = {}       # rank: (time of its page, since when that has stood still)
        self._wanted = threading.Event()
        self._asked = threading.Event()
        self._closing = False
        self._stacks = None
        if run_dir:
            with contextlib.suppress(OSError):  # no stacks then: the job need not end for that
                self._stacks = open(os.path.join(run_dir, f"stacks.{rank}"), "w")
        self._write()
        self._thread = threading.Thread(target=self._watch, name="mpitrain watch", daemon=True)
        self._thread.start()

    def note_step(self, step, saved):
        """Take note of the steps that this process has made; saved: of those of the whole run."""
        self._before, self._since = (max(0, step - self._since), self._since) if saved else (
            self._before, step)
        self.step = self._before + self._since

    def announce(self, what):
        """Say that this rank is busy with `what`; return what `retract` takes. From any thread."""
        busy = what, time.monotonic()
        self._announced.append(busy)
        return busy

    def retract(self, busy):
        """Say that it is not any more."""
        self._announced.remove(busy)

    def be_patient(self):
        """Excuse every rank that lives, for as long as an announcement counts: at the end."""
        self.patient_until = time.monotonic() + EXCUSED

    # -- what the engine asks ------------------------------------------------------------------

    def explain(self, work, seconds):
        """Return the error for a wait that reached its deadline, or None to wait on.

        None, because a rank that has not arrived announced that it is busy.
        """
        pages = self.testimony()
        if self._excused(pages, work):
            return None
        return blame.timeout(pages, work, self.rank, self._here(work), seconds, time.time())

    def _here(self, work):
        """Say where the program waits for `work`, in its own words."""
        at, call = self._place()
        return describe_call({"call": call or work.what, "at": at})

    def failure(self, work, error):
        """Return the error for a transfer that MPI reports as failed: `error` and who is lost.

        A Disagreement if it may have failed because the two sides meant different calls.
        """
        failed = time.time()
        time.sleep(1.5 * PERIOD)  # until the others' pages show what they are in
        while time.time() < failed + FRESH and any(
                page["time"] < failed and not fate(page)
                for page in read_pages(self._directory, self._run).values()):
            time.sleep(0.1)  # a busy machine lets a watch come late
        pages = self.testimony()
        if "truncated" in str(error).lower():  # as every MPI calls it
            return blame.different(pages, work, self.rank) or Disagreement(
                f"{self._here(work)}: the message is longer than the tensor that receives it; give "
                "that the shape and dtype of what is sent")
        return blame.different(pages, work, self.rank) or PeerFailed(
            f"{self._here(work)}: {error}{blame.lost(pages, work, self.rank, time.time())}")

    def testimony(self):
        """Return {rank: page} of every rank that can be heard of, asking those of other nodes."""
        pages = self._read()
        if self._questions is not None and len(pages) < self.size:
            self._asked.clear()
            self._wanted.set()
            self._asked.wait(PATIENCE + 2 * PERIOD)
            pages.update(self._questions.answers)
        return pages

    def _read(self):
        """Return {rank: page} of this run's ranks, as far as their pages lie here."""
        pages = read_pages(os.path.join(self._run_dir, "pages"), self._run) if self._run_dir else {}
        return {**pages, **read_pages(self._directory, self._run)}

    def _excused(self, pages, work):
        """Say whether a rank that has not arrived is busy, as it announced or may be, and lives."""
        patient = time.monotonic() < self.patient_until
        return any(self._goes_on(rank, pages[rank])
                   for rank in blame.absent(pages, work, self.rank)
                   if rank in pages and (pages[rank]["busy"] or patient)
                   and not pages[rank]["waits"])

    def _goes_on(self, rank, page):
        """Say whether the process of `page` lives, and its watch writes."""
        now = time.monotonic()
        written, since = self._heard.get(rank, (None, now))
        if written != page["time"]:  # another clock than ours, perhaps: only that it moves counts
            since = now
        self._heard[rank] = page["time"], since
        return not fate(page) and now - since < MUTE

    # -- the thread ------------------------------------------------------------------------------

    def _watch(self):
        while not self._closing:
            self._wanted.wait(PERIOD)
            gpu_threads.bind()  # its MPI calls also advance transfers of device memory
            try:
                self._write()
                trace.flush()
                self._copy()
                if self._questions is not None:
                    self._questions.answer()
                if self._wanted.is_set() and not self._closing:
                    self._wanted.clear()
                    self._questions.ask(PATIENCE)
                    self._asked.set()
                self._judge()
                self._warn()
                self._end_if_outside_for_ever()
            except Exception as error:
                print(f"mpitrain watch on rank {self.rank}: {error!r}", file=sys.stderr)
                self._wanted.clear()
                if not self._closing:
                    self._wanted.wait(10 * PERIOD)  # say it, but not a thousand times

    def content(self):
        """Return this rank's page. It takes no lock, so it is right even where the engine hangs."""
        engine = self.engine
        busy, since = next(iter(self._announced[-1:]), ("", 0.0))
        if time.monotonic() - since > EXCUSED:
            busy = ""
        awaited, (at, call) = engine.seat.awaited, self._place()
        return {"run": self._run, "rank": self.rank, "host": self._host, "pid": os.getpid(),
                "processes": self._processes, "time": time.time(), "step": self.step,
                "busy": busy, "waits": engine.seat.wanted,
                "awaits": awaited and [awaited.lane.name, awaited.place],
                "doing": f"in {call}" if call else busy or "in no call", "call": call, "at": at,
                "lanes": [{"name": lane.name, "calls": lane.place,
                           "last": {str(place): call for place, call in lane.books.last().items()}}
                          for lane in list(engine.lanes)]}

    def _write(self):
        if self._stacks is not None:
            # If this thread cannot run, Python's lock is held by C code: then a timer of C prints
            # every thread's stack, and this line is what puts it off otherwise.
            faulthandler.dump_traceback_later(STUCK_AFTER, file=self._stacks)
        with contextlib.suppress(RuntimeError):  # a list changed while it was read: next time
            self._page.write(self.content())

    def _copy(self):
        now = time.monotonic()
        if not (self._leader and self._run_dir) or now - self._copied < COPY_EVERY:
            return
        self._copied = now
        target = os.path.join(self._run_dir, "pages")
        with contextlib.suppress(OSError):  # a full or vanished run directory ends no training
            os.makedirs(target, exist_ok=True)
            for rank, content in read_pages(self._directory, self._run).items():
                publish_page(page_path(target, rank), content)

    def _judge(self):
        """Let the program's wait end if it never will by itself: see `deadlock`."""
        looks = self._standstill.count_polls(self.engine.seat.awaited)
        if looks and self.engine.verdict is None:
            pages = self._read()
            if self._questions is not None and len(pages) < self.size <= MAX_PEERS:  # or it floods
                if looks % ASK_EVERY == 0:
                    self._questions.ask(PATIENCE)
                pages = {**self._questions.answers, **pages}
            self.engine.verdict = self._standstill.check(pages, time.monotonic())

    def _warn(self):
        """Say once on stderr, of a wait that has grown long, what its deadline would say."""
        now = time.monotonic()
        for lane in list(self.engine.lanes):
            for operation in list(lane.active):
                work, wait = operation.work, (lane.name, operation.work.place)
                if operation.begun and now - operation.begun > self._warn_after \
                        and now >= self._looked.get(wait, 0.0):
                    pages = self._read()
                    if self._questions is not None and len(pages) < self.size:
                        self._questions.ask(PATIENCE)
                        pages.update(self._questions.answers)
                    self._looked[wait] = now + self._warn_after
                    if self._excused(pages, work):
                        continue
                    self._looked[wait] = math.inf
                    cause = blame.timeout(pages, work, self.rank, self._here(work),
                                          round(now - operation.begun, 1), time.time())
                    self._say(f"{cause} (a warning: the call times out after "
                              f"{self.engine.timeout:g} s)")

    def _end_if_outside_for_ever(self):
        """End the process if it is in a call of MPI that cannot be left, beyond the deadline."""
        outside = self.engine.unlaned
        if outside and time.monotonic() - outside[1] > self.engine.timeout:
            self._say(f"{outside[0]}: the MPI library has not ended it after "
                      f"{self.engine.timeout:g} s; exiting, as the call cannot be cancelled")
            os._exit(1)

    def _say(self, text):
        print(f"mpitrain: rank {self.rank}: {text}", file=sys.stderr, flush=True)

    def close(self, well=False):
        """End the thread and remove the page. well: every rank calls it, and none has failed."""
        self._closing = True
        self._wanted.set()
        self._thread.join()
        if well and self._questions is not None:
            self._questions.settle(self.engine.timeout)
        self._page.close()
        self._place.close()
        if self._stacks is not None:
            faulthandler.cancel_dump_traceback_later()
            self._stacks.close()
