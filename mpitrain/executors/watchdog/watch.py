"""The watch: a thread that says what this rank is doing, and finds out what the others are.

Once a second it writes this rank's status page, takes its part in the analysis of a stall (see
`monitor`), and warns of a wait that has grown long. When a wait reaches its deadline the engine
asks it for an explanation: which ranks have not arrived, what they are doing instead, whether their
calls differ from ours (`blame` puts that into words).

While C code holds the GIL, the page only ages. Do not use `faulthandler.dump_traceback_later` to
learn more: it also fires after a suspension or a slow file call, and crashes on running frames.

The explanation comes from the job's report. A small job on one node reads the pages directly, and
so does a rank that gets no report.
"""

import contextlib
import math
import os
import socket
import sys
import threading
import time

from mpitrain import trace
from mpitrain.errors import Disagreement, PeerFailed
from mpitrain.executors.watchdog import blame
from mpitrain.executors.watchdog.analysis import UNORDERED, Analyser, find_wait
from mpitrain.executors.watchdog.deadlock import GRACE, describe_call
from mpitrain.executors.watchdog.layout import Layout
from mpitrain.executors.watchdog.monitor import MAX_BACKOFF, TAKEOVER, Monitor
from mpitrain.executors.watchdog.place import Place, reducers
from mpitrain.executors.watchdog.remote_status import RemoteStatus
from mpitrain.executors.watchdog.status import Page, fate, page_path, process_space, read_pages
from mpitrain.utils import gpu_threads, run_clock

PERIOD = 1.0         # seconds between two looks
EXCUSED = 3600.0     # seconds for which an announcement counts
PATIENCE = 4.0 * TAKEOVER  # seconds that a report may take, if a leader and a node must be replaced
REPORT_VALID = 4 * MAX_BACKOFF  # seconds: copy, analysis and reading each back off
FRESH = 5.0          # seconds that this node's pages may take to be newer than a failure
FEW = 8              # ranks: in a job of so many, each warns, and on one node reads all pages
MAX_LISTED = 16      # waits on a page


def _as_listed(work):
    """Return the lane, place, call and number of ranks of `work`, as a page lists a wait."""
    lane = work.lane
    return lane.name, work.place if lane.alike else UNORDERED, work.call, len(lane.ranks)


class Watch:
    """Watches one Communicator's engine. Local, but every rank must run one to be heard of.

    comm: an mpi4py communicator of its own, or None where MPI allows one thread only.
    run: a name of this run, the same on all ranks. directory: where this node's pages lie.
    run_dir: the run directory, '' if there is none. layout: a Layout; default: one node.
    warn_after: seconds of one wait until it is told. sample_steps: see `runtime.steps.sample`.
    """

    def __init__(self, engine, comm, rank, size, directory, *, run="", run_dir="", layout=None,
                 warn_after=60.0, sample_steps=dict):
        self.engine = engine
        self.rank = rank
        self.size = size
        self.step, self._before, self._since = None, 0, 0  # done: in all, before this start, since
        self.patient_until = 0.0  # see `be_patient`
        self._announced = []   # (what, since when) that does not count against anybody's deadline
        self._remote = None if comm is None else RemoteStatus(comm)
        self.monitor = Monitor(rank, layout or Layout(0, [range(size)]), directory, run, run_dir,
                               self._remote)
        self._reads_pages = self.monitor.nodes == 1 and size <= FEW
        self._analyser = Analyser(size)
        self._run = run
        self._directory = directory
        self._warn_after = warn_after
        self._sample_steps = sample_steps
        self._host, self._processes = socket.gethostname(), process_space()
        self._page = Page(page_path(directory, rank))
        self._writing = threading.Lock()
        self._place = Place()
        self._progress, self._progressed = None, run_clock.now()  # what changed last, and when
        self._usual_pause = 0.0  # the longest recent time without progress
        self._stalled = False
        self._awaited = self._blocked_in = None  # the wait at the last look; at the last two
        self._asked = {}       # Work: when a report on it was asked for, by both clocks
        self._deadlocked = math.inf  # since when this rank is known to be
        self._began = {}       # (lane, place) of an active call: when it began, on `run_clock`
        self._looked = {}      # (lane, place) of a long wait: when to look at it again
        self._wanted = threading.Event()
        self._wakes = False    # see `wake_nodes`
        self._closing = False
        self._write_page()
        self._thread = threading.Thread(target=self._watch, name="mpitrain watch", daemon=True)
        self._thread.start()

    def note_step(self, step, saved):
        """Take note of the steps that this process has made; saved: of those of the whole run."""
        self._before, self._since = (max(0, step - self._since), self._since) if saved else (
            self._before, step)
        self.step = self._before + self._since

    def announce(self, what):
        """Say that this rank is busy with `what`; return what `retract` takes. From any thread."""
        busy = what, run_clock.now()
        self._announced.append(busy)
        return busy

    def retract(self, busy):
        """Say that it is not any more."""
        self._announced.remove(busy)

    def be_patient(self):
        """Excuse every rank that lives, for as long as an announcement counts: at the end."""
        self.patient_until = run_clock.now() + EXCUSED

    @property
    def can_wake(self):
        """Whether `wake_nodes` reaches other nodes."""
        return self._remote is not None and not self._closing

    def wake_nodes(self):
        """Set `monitor.woken` on one rank of every other node, soon. From any thread."""
        self._wakes = True
        self._wanted.set()

    # -- what the engine asks ------------------------------------------------------------------

    def explain(self, work, seconds):
        """Return the error for a wait that reached its deadline, or None to wait on.

        None, because a rank that has not arrived announced that it is busy.
        """
        finding = self._await_finding(work)
        if self._excused(finding):
            return None
        return blame.timeout(finding, self._here(work), seconds)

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
        while self._reads_pages and time.time() < failed + FRESH and any(
                page["time"] < failed and not fate(page)
                for page in read_pages(self._directory, self._run).values()):
            time.sleep(0.1)  # a busy machine lets a watch come late
        finding = self._await_finding(work)
        if finding["different"]:
            return Disagreement(finding["different"])
        if "truncated" in str(error).lower():  # as every MPI calls it
            return Disagreement(
                f"{self._here(work)}: the message is longer than the tensor that receives it; give "
                "that the shape and dtype of what is sent")
        return PeerFailed(f"{self._here(work)}: {error}{finding['lost']}")

    def _await_finding(self, work):
        while (finding := self._poll_finding(work)) is None:
            time.sleep(0.05)
        return finding

    def _poll_finding(self, work):
        """Return the finding for `work`: see `analysis`. None: it is asked for; call again."""
        report, now = self.monitor.report, time.time()
        finding = report and find_wait(report, work.lane.name, work.place)
        if self._reads_pages or (finding and now - report["time"] > REPORT_VALID):
            finding = None
        if not self._reads_pages and not (finding and self._excused(finding)):
            asked, since = self._asked.get(work) or self._ask(work)
            # After a pause of this length, a node that has sent no copy will send none.
            settled = self._idle() > self._longest_pause() + 2 * TAKEOVER
            current = finding and report["time"] >= asked and (report["complete"] or settled)
            if not current and run_clock.now() - since < PATIENCE:
                return None
        self._asked.pop(work, None)
        return finding or self._analyser.explain(read_pages(self._directory, self._run), work,
                                                 self.rank)

    def _ask(self, work):
        """Ask for a new report through the page; return when."""
        asked = self._asked[work] = time.time(), run_clock.now()
        self._write_page()
        self._wanted.set()
        return asked

    def _excused(self, finding):
        """Say whether a rank that has not arrived is busy, as it announced or may be, and lives."""
        return finding["busy"] or (finding["alive"] and run_clock.now() < self.patient_until)

    # -- the thread ------------------------------------------------------------------------------

    def _watch(self):
        while True:
            self._wanted.wait(PERIOD)
            self._wanted.clear()
            if self._closing:
                return
            gpu_threads.bind()  # its MPI calls also advance transfers of device memory
            try:
                self._note_progress()
                self._write_page()
                trace.flush()
                if self._wakes:
                    self._wakes = False
                    self.monitor.wake_nodes()
                self.monitor.tick(self._stalled or bool(self._asked))
                self._judge()
                self._warn()
                self._end_if_outside_for_ever()
            except Exception as error:
                print(f"mpitrain watch on rank {self.rank}: {error!r}", file=sys.stderr)
                if not self._closing:
                    self._wanted.wait(10 * PERIOD)  # say it, but not a thousand times

    def _note_progress(self):
        """Decide whether this rank is stalled: its pause is twice as long as the usual ones.

        Otherwise every node would write to the run directory in every step that takes seconds.
        Announcements in a row are one pause, and always a stall: other nodes must learn of them.
        """
        work = self.engine.seat.awaited
        awaited = work and _as_listed(work)
        self._blocked_in = awaited if awaited == self._awaited else None
        self._awaited = awaited
        announced = bool(self._announced)
        progress = announced or awaited or (
            self.step, [lane.place for lane in list(self.engine.lanes)])
        if progress == self._progress:
            usual = min(2 * self._usual_pause, self._longest_pause())
            self._stalled = announced or self._idle() >= usual
            return
        self._usual_pause = max(min(self._idle(), MAX_BACKOFF), 0.95 * self._usual_pause)
        self._progress, self._progressed, self._stalled = progress, run_clock.now(), False

    def _idle(self):
        return run_clock.now() - self._progressed

    def _longest_pause(self):
        """Return the seconds after which a pause is a stall, however usual: few on few nodes."""
        return min(self.monitor.nodes - 1, MAX_BACKOFF, self.engine.timeout / 4)

    def _stalled_calls(self):
        """Return the calls that the report should explain."""
        calls = [_as_listed(work) for work in list(self._asked)]
        if self._stalled and self._blocked_in:
            calls.append(self._blocked_in)
        if self._stalled and not self._announced:  # else they may change every second
            calls += [_as_listed(operation.work) for lane in list(self.engine.lanes)
                      for operation in list(lane.active)[:1]]
        return list(dict.fromkeys(calls))[:MAX_LISTED]

    def content(self):
        """Return this rank's page. It takes no lock, so it is right even where the engine hangs."""
        engine = self.engine
        busy, since = next(iter(self._announced[-1:]), ("", 0.0))
        if run_clock.now() - since > EXCUSED:
            busy = ""
        (awaited, blocks), (at, call) = engine.seat.first_wait(), self._place()
        return {"run": self._run, "rank": self.rank, "host": self._host, "pid": os.getpid(),
                "processes": self._processes, "time": time.time(), "step": self.step,
                "steps": self._sample_steps(),
                "busy": busy, "waits": engine.seat.wanted,
                "awaits": awaited and [awaited.lane.name, awaited.place],
                "runs": not blocks, "ended": bool(self.patient_until),
                "doing": f"in {call}" if call else busy or "in no call", "call": call, "at": at,
                "in_backward": any(reducer.open for reducer in list(reducers)),
                "idle": self._idle(), "stalled": self._stalled_calls(),
                "asked": max((at for at, _ in list(self._asked.values())), default=0.0),
                "lanes": [{"name": lane.name, "calls": lane.place,
                           "last": {str(place): call for place, call in lane.books.last().items()}}
                          for lane in list(engine.lanes)]}

    def _write_page(self):
        # RuntimeError: a list changed while it was read; next time
        with self._writing, contextlib.suppress(RuntimeError):
            self._page.write(self.content())

    def _judge(self):
        """Let the program's wait end if it never will by itself: see `deadlock`."""
        deadlock = (self.monitor.report or {}).get("deadlock")
        work, _ = self.engine.seat.first_wait()
        if not (deadlock and work and [work.lane.name, work.place] in deadlock["waits"]):
            self._deadlocked = math.inf
            return
        now, culprit = run_clock.now(), deadlock["culprit"]
        self._deadlocked = min(self._deadlocked, now)
        if culprit == self.rank or now - self._deadlocked > GRACE:
            owner = f"rank {culprit} of {self.size}: " * (culprit != self.rank)
            self.engine.verdict = self.engine.verdict or Disagreement(owner + deadlock["message"])

    def _warn(self):
        """Say once on stderr, of a wait that has grown long, what its deadline would say."""
        now = run_clock.now()
        began, self._began = self._began, {}
        for work in [work for work in list(self._asked) if work.ended]:
            self._asked.pop(work, None)
        for lane in list(self.engine.lanes):
            for operation in list(lane.active):
                work, wait = operation.work, (lane.name, operation.work.place)
                age = time.monotonic() - operation.begun if operation.begun else 0.0
                since = self._began[wait] = began.get(wait, now - min(age, PERIOD))
                if now - since > self._warn_after and now >= self._looked.get(wait, 0.0):
                    finding = self._poll_finding(work)
                    if finding is None:
                        continue
                    self._looked[wait] = now + self._warn_after
                    if self._excused(finding):
                        continue
                    self._looked[wait] = math.inf
                    cause = blame.timeout(finding, self._here(work), round(now - since, 1))
                    if self.size <= FEW or finding["rank"] == self.rank:
                        self._say(f"{cause} (a warning: the call times out after "
                                  f"{self.engine.timeout:g} s)")

    def _end_if_outside_for_ever(self):
        """End the process if it is in a call of MPI that cannot be left, beyond the deadline."""
        outside = self.engine.unlaned
        if outside and run_clock.now() - outside[1] > self.engine.timeout:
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
        if self._remote is not None:
            self._remote.settle(self.engine.timeout if well else 0.0)
        self.monitor.close()
        self._page.close()
        self._place.close()
