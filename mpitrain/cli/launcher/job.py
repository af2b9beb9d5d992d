"""Run one launch: a loop that forwards output, watches the ranks, and leaves no process behind.

mpiexec gets a session of its own, so that a Ctrl-C reaches only this loop: the first asks the ranks
to save and stop (the file `stop` in the run directory), the second ends them. A SIGTERM, or the end
of the terminal, asks first, too, and ends the ranks STOP_SECONDS later. SIGUSR1 and SIGUSR2 only
ask, for a run that goes on later. A program that does not poll the request gets the signal itself:
see `mpitrain.runtime.preemption.signals`. If this process is killed, the kernel ends mpiexec.
"""

import os
import selectors
import signal
import subprocess
import sys
import time
import uuid
from collections import defaultdict, deque
from functools import partial

from mpitrain.cli.launcher import tree, why
from mpitrain.cli.launcher.health import Health
from mpitrain.cli.launcher.logs import Logs
from mpitrain.cli.launcher.output import Output, Screen
from mpitrain.cli.launcher.terminal import Terminal
from mpitrain.runtime import cause, cleanup, communication_errors, launch, records, relay
from mpitrain.runtime.preemption import outcome
from mpitrain.runtime.preemption.signals import WARNINGS
from mpitrain.utils import filesystem, run_clock

LIMIT_SECONDS = 15.0  # that a batch script needs before the time limit, to requeue its job
STOP_SECONDS = 30.0   # between a SIGTERM's request and the end
MISSED = 2.0          # seconds after a rank's death until the launcher acts where mpiexec does not
FAULT_SECONDS = 4.0   # that mpiexec gets to end the ranks after one has failed
TERM_SECONDS = 2.0    # between SIGTERM and SIGKILL of what is left
GONE_SECONDS = 20.0   # that killed processes get to vanish: on a busy machine that takes a while
HELD_SECONDS = 0.5    # that a line of mpiexec's waits for the failure which it may announce
TIMED_OUT = 124       # exit code, as of timeout(1)
HIDDEN_LINES = 40     # that are shown of a hidden rank that fails: enough for a crash's stack
TICK = 0.1
SHORT_TICK = 0.005    # when all ranks are gone and a restart may be waiting for mpiexec
SLOWEST_LOOK = 2.0    # seconds between two looks into the run directory, of however many ranks


class Job:
    """A started Command. Use it as a context manager: at its end no process of it is left."""

    def __init__(self, command, size, run_dir, environ, timeout=None, prefix=True, watch=True,
                 restarts=False, stopped_timeout=None, output_timeout=None, shown=None):
        """command: what to start; timeout: seconds, None for no limit; prefix: mark lines with
        their rank; watch: the ranks are on this host, so their deaths can be seen; restarts: other
        ranks are to follow, so these are killed at once after a failure; shown: the only rank
        whose output is shown, None for all; the rest: see `Health`.
        """
        self.command, self.size, self.run_dir = command, size, run_dir
        self.prefix, self.watch, self.restarts = prefix, watch, restarts
        self.shown = shown
        self.hidden = defaultdict(lambda: deque(maxlen=HIDDEN_LINES))  # by rank; None: of all
        self.health = Health(stopped_timeout, output_timeout)
        self.id = uuid.uuid4().hex
        self.environ = {**environ, "MPITRAIN_LAUNCH": self.id, "MPITRAIN_RUN_DIR": str(run_dir),
                        "MPITRAIN_SIZE": str(size),
                        "MPITRAIN_TERMINAL": "1" if sys.stdout.isatty() else "0"}
        self.logs = Logs(run_dir, f"launch {self.id} of {size} ranks")
        self.screen = Screen(True, [stream.buffer for stream in (sys.stdout, sys.stderr)
                                    if not stream.isatty()])
        self.terminal = Terminal(self.screen, b"[0] " * prefix, lambda line: self._saw(0, line),
                                 shows_rank_0=shown in (None, 0))
        self.environ["MPITRAIN_TTY"] = self.terminal.address()
        left = (launch.job_end(environ, ["MPITRAIN_JOB_END"]) or 0) - time.time() - LIMIT_SECONDS
        self.limit = time.monotonic() + left if left > 0 else None  # the last moment to requeue
        self.selector = selectors.DefaultSelector()
        self.process = None     # mpiexec or srun
        # A scheduler signals every process of a job. Open MPI's mpiexec would then kill the ranks
        # before they have saved, so it hears only SIGHUP. It unblocks the others in its ranks.
        is_shielded = command.is_open_mpi and launch.batch_job(environ)[0]
        self.end_signal = signal.SIGHUP if is_shielded else signal.SIGTERM
        self.signals = set()    # that have come
        self.interrupted_twice = False
        self.deaths = {}        # rank: its Death, as this process saw it
        self.reported = {}      # the same of ranks on other hosts, as srun or mpiexec told it
        self.logged_loss = set()  # the ranks whose output tells of a lost peer
        self.has_killed = False   # the ranks, after a failure
        self.fault = None       # when it became known that a rank has failed
        self.deadline = None    # (when, code, why): when the launcher will end the job
        self.ending = None      # the same, once it does
        self.aborted = None     # the rank that called MPI_Abort
        self.first = None       # the Cause of the end, once it is known
        self.hang = None        # the Cause, if `health` has found a hang
        self.lost_nodes = {}    # that srun has reported: {host: the line that tells of it}
        self.own_lines = []     # what mpiexec itself said
        self.printed = 0        # how many of these are printed; the others wait, since held_since
        self.held_since = 0.0
        self.told = None        # the rank that they name: Said, or None
        self.understood = None  # how many lines and processes that was found out from
        self.records = records.Reader(run_dir)
        self.looked = self.ticked = 0.0   # when the records, and the clock, were last looked at
        if timeout:
            self.deadline = (run_clock.now() + timeout, TIMED_OUT,
                             f"ended: --timeout {timeout:g} s have passed")

    @property
    def was_ended(self):
        """Whether the launcher has ended the job for a signal or a time limit, not a failure."""
        return self.ending is not None and self.ending[1] is not None

    def spawn(self):
        """Start the command. `__enter__` does that, unless it has been done ahead."""
        scheduler = launch.unattended_scheduler(self.environ)
        self.process = subprocess.Popen(
            self.command.words(self.environ), env=self.environ, stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=scheduler != "pbs",
            preexec_fn=tree.end_with_parent(self.end_signal, scheduler, self.command.is_open_mpi))
        for pipe in (self.process.stdout, self.process.stderr):
            os.set_blocking(pipe.fileno(), False)

    def discard(self):
        """End a Job that was spawned and never entered."""
        self.process.send_signal(self.end_signal)
        self._kill()
        tree.kill_all(self.id, GONE_SECONDS)  # mpiexec may have been starting the ranks
        for resource in (self.process.stdout, self.process.stderr, self.selector, self.terminal):
            resource.close()

    def _kill(self):
        """Kill the job's processes; mpiexec gets a moment to remove its files."""
        tree.kill(pid for pid in tree.members(self.id) if pid != self.process.pid)
        try:
            self.process.wait(TERM_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.kill()
        if self.process.wait() < 0:
            cleanup.remove_mpiexec_session(self.process.pid)

    def __enter__(self):
        self.handlers = {number: signal.signal(number, self._on_signal)
                         for number in handled_signals()}
        for fd, rank in (records.watch(self.run_dir, self.size) if self.watch else {}).items():
            self.selector.register(fd, selectors.EVENT_READ, rank)
        if self.terminal.master is not None:
            self.selector.register(self.terminal.master, selectors.EVENT_READ, self.terminal)
        if self.process is None:
            self.spawn()
        self.health.note_output()
        for pipe, stream in ((self.process.stdout, sys.stdout), (self.process.stderr, sys.stderr)):
            stream.flush()
            self.selector.register(pipe, selectors.EVENT_READ, Output(
                self.command.mark, self.screen, stream.buffer, self._saw, self.prefix,
                partial(relay.receive, self.run_dir), self.shown))
        return self

    def __exit__(self, *_):
        ended = self.records.look(surely=True).ended
        outlived = any(rank not in ended and tree.is_member(process.pid, self.id)
                       for rank, process in self.records.processes.items())
        lost = self.fault or self.ending or outlived or not ended.issuperset(self.deaths)
        if self.process.poll() is None or lost:
            self._kill()
        elif self.process.returncode < 0:
            cleanup.remove_mpiexec_session(self.process.pid)
        ended = self.records.look(surely=True).ended
        if self.records.finalize_timed_out:  # their shared memory is still there
            ended = set()
        patience = GONE_SECONDS if lost else TERM_SECONDS  # else something is to outlive the job
        if len(ended) < self.size and tree.gone(self.id, patience):
            cleanup.remove(self.run_dir, self.id, ended)
        self.logs.close()
        why.keep(self.run_dir)
        self.selector.close()
        self.terminal.close()
        for number, handler in self.handlers.items():
            signal.signal(number, handler)

    def run(self, meanwhile=None):
        """Return the job's exit code once it has ended; its cause is printed last, and once.

        meanwhile: called often while no rank has failed.
        """
        left = None
        while True:
            self._forward()
            if not self._outputs():
                break
            self._look()
            if meanwhile and not (self.fault or self.ending or self.signals):
                meanwhile()
            if self.process.poll() is not None:
                left = left or run_clock.now() + 1.0  # a stray process may hold the pipes
                if run_clock.now() > left:
                    break
        self.process.wait()
        self._look()
        self._forward()  # an mpiexec may end before its ranks
        self.terminal.finish()
        for output in self._outputs():
            output.close()
        for stream in (sys.stdout, sys.stderr):
            self.screen.end(stream.buffer)
        return self._verdict()

    def _outputs(self):
        return [key.data for key in self.selector.get_map().values()
                if isinstance(key.data, Output)]

    def _forward(self):
        """Wait for something to happen, at most a tick; pass output on, note deaths."""
        hurried = self.restarts and len(self.deaths) == self.size
        if hurried:  # Open MPI's mpiexec sleeps between the signals for its ranks, until a SIGCHLD
            self.process.send_signal(signal.SIGCHLD)
        events = self.selector.select(SHORT_TICK if hurried else TICK)
        if not events:
            for output in self._outputs():
                output.flush()
        for key, _ in events:
            if key.data is self.terminal:
                self.terminal.forward()
                self.health.note_output()
                continue
            if not isinstance(key.data, Output):  # the process of rank key.data has ended
                self.selector.unregister(key.fileobj)
                os.close(key.fd)
                if self.ending is None:
                    self._note_death(key.data)
                continue
            data = os.read(key.fd, 1 << 16)
            if data:
                key.data.feed(data)
                self.health.note_output()
            else:
                key.data.close()
                self.selector.unregister(key.fileobj)
                key.fileobj.close()

    def _note_death(self, rank):
        if rank not in self.records.processes:
            self.records.look(surely=True)
        process = self.records.processes.get(rank)
        status = tree.exit_status(process.pid) if process else None
        self.deaths[rank] = cause.Death(time.time(), *(status or (0, 0)), is_ours=self.has_killed)
        if self.restarts and status and self.fault is None:
            self.ticked = 0.0  # look at once

    def _look(self):
        """Look for failures, once a tick; end the job where it does not end by itself."""
        now = run_clock.now()
        if now - self.ticked < TICK:
            return
        self.ticked = now
        if self.fault is None and self._has_failed():
            self.fault = now
            self._end_workers()
            end = now if self.hang else now + FAULT_SECONDS
            if self.deadline is None or self.deadline[0] > end:
                self.deadline = (end, None, "")
            if self.restarts and self.watch and not self.signals:
                self._kill_ranks()
        if self.fault is None and not self.deaths and now - self.held_since > HELD_SECONDS:
            self._print_held()
        if self.ending is None:
            self._stop_waiting(now)
            if self.interrupted_twice:
                self.deadline = (now, 130, "ended by a second interrupt")
            if self.deadline and now >= self.deadline[0]:
                self.ending = (now, *self.deadline[1:])
                self.process.send_signal(self.end_signal)
        elif now - self.ending[0] > TERM_SECONDS:
            tree.kill(pid for pid in tree.members(self.id) if pid != self.process.pid)
            if now - self.ending[0] > 2 * TERM_SECONDS:
                self.process.kill()

    def _stop_waiting(self, now):
        """Bring the deadline forward for a program that will not act on the request to stop."""
        if (self.signals & {signal.SIGTERM, signal.SIGHUP} and self.deadline
                and outcome.noted(self.run_dir, outcome.HEEDED) == outcome.UNHANDLED):
            self.deadline = (now, *self.deadline[1:])
        if self.limit is None or time.monotonic() < self.limit:  # on the scheduler's clock
            return
        self.limit, request = None, outcome.asked(self.run_dir)
        if (request is not None and request.verdict == outcome.REQUEUE
                and outcome.noted(self.run_dir, outcome.HEEDED) != outcome.POLLED):
            text = ("ended just before the time limit: the program did not stop when warned; the "
                    "next start has to resume from the program's own checkpoints")
            if outcome.read(self.run_dir) is None:
                outcome.record(self.run_dir, outcome.Outcome(outcome.REQUEUE, text))
                self.deadline = (now, outcome.CODES[outcome.REQUEUE], text)

    def _has_failed(self):
        now = run_clock.now()
        if now - self.looked >= pace(self.size):
            self.looked = now
            self.records.look()
        self.hang = self.health.check(self.records.processes)
        if any(failure.kind == "Timeout" for failure in self.records.failures.values()):
            self.hang = self.health.stopped_rank()
        return (bool(self.records.failures) or self.records.finalize_timed_out
                or bool(self.lost_nodes)  # with SLURM_NO_KILL, srun would go on
                or self._is_missed() or self._said() is not None or self.hang is not None)

    def _is_missed(self):
        """Say whether a rank has died without a word and mpiexec, which may not know, goes on."""
        late = [rank for rank, death in self.deaths.items() if time.time() - death.time > MISSED
                or (self.restarts and (death.signal or death.code))]
        if self.records.ended.issuperset(late):
            return False
        return not self.records.look(surely=True).ended.issuperset(late)

    def _kill_ranks(self):
        """Kill the ranks, which mpiexec would give time to handle SIGTERM, but not mpiexec."""
        if not self.records.finalize_timed_out:
            self.has_killed = True
            tree.kill(process.pid for process in self.records.processes.values()
                      if tree.is_member(process.pid, self.id))

    def _end_workers(self):
        """End those of dead ranks: while they hold a rank's output, Open MPI tells nothing."""
        seen = self.records
        dead = {seen.processes[rank].pid for rank in self.deaths
                if rank in seen.processes and rank not in seen.ended and rank not in seen.failures}
        if dead:
            tree.kill(tree.orphans(self.id, dead))

    def _said(self):
        """Return the rank that mpiexec's own lines name, or None; read anew where there are new."""
        known = len(self.own_lines), len(self.records.processes)
        if known != self.understood:
            self.understood = known
            self.told = cause.said("\n".join(self.own_lines), self.records.processes)
        return self.told

    def _saw(self, rank, line):
        """Take note of a line; mpiexec's own wait once a rank failed: the end says it better."""
        if rank is not None:
            self.logs.line(rank, line)
            if self.shown not in (None, rank):
                for key in (rank, None):
                    self.hidden[key].append(f"[{rank}] {line}")
            if cause.aborts(line):
                self.aborted = rank
            if communication_errors.names_lost_peer(line):
                self.logged_loss.add(rank)
        else:
            if self.printed == len(self.own_lines):
                self.held_since = run_clock.now()
            self.own_lines.append(line)
            self._note_loss(cause.lost_node(line))
            if not self.watch and self.ending is None:
                self._note_report()

    def _note_report(self):
        """Note the deaths that mpiexec has just told of. Open MPI's sentence takes two lines."""
        text = " ".join(self.own_lines[-2:])
        for rank, death in cause.reported_deaths(text, time.time()).items():
            self.reported.setdefault(rank, death)

    def _note_loss(self, host):
        """Tell of a lost node at once: the batch system leaves this process a few seconds."""
        if not host or host in self.lost_nodes:
            return
        ranks = cause.ranks_of(host, self.records.look(surely=True).processes)
        text = f"{host} is lost" + f", with {len(ranks)} of {self.size} ranks" * bool(ranks)
        if ranks and (last := why.last_activity(self.run_dir, ranks[0])):
            text += f"; last seen: {last}"
        self.lost_nodes[host] = text
        outcome.record(self.run_dir, outcome.Outcome(outcome.REQUEUE, text))
        self.say(text)

    def _print_held(self):
        for line in self.own_lines[self.printed:]:
            self.screen.line(sys.stderr.buffer, line.encode())
        self.printed = len(self.own_lines)

    def _on_signal(self, number, _):
        if number in self.signals and number not in WARNINGS:
            self.interrupted_twice |= number == signal.SIGINT  # make passes on a SIGTERM it has got
            return
        self.signals.add(number)
        self.screen.unheard = True  # a Ctrl-C also ends the `tee` behind this, and ranks save still
        name = signal.Signals(number).name
        how = f"warned by {name}" if number in WARNINGS else "Ctrl-C again ends them at once"
        if number in (signal.SIGTERM, signal.SIGHUP):
            how = f"{name} ends them in {STOP_SECONDS:g} s"
            end = (run_clock.now() + STOP_SECONDS, 128 + number, f"ended by {name}")
            self.deadline = min(self.deadline or end, end)
        request, scheduler = self.run_dir / records.STOP, launch.batch_job()[0]
        reason = outcome.TERMINATED if outcome.is_termination(number, scheduler) else ""
        try:
            self.run_dir.mkdir(parents=True, exist_ok=True)  # /tmp is tidied up in long runs
            outcome.note_signal(self.run_dir, number)
            if number not in WARNINGS:
                outcome.ask(self.run_dir, outcome.STOP, reason)
            elif not request.exists():  # what a batch script has written there stays
                outcome.ask(self.run_dir, outcome.REQUEUE, f"warned by {name}")
            if request.exists():
                os.utime(request, follow_symlinks=False)
            else:  # a full disk may have room for an empty file, which is a final request
                is_final = number not in WARNINGS and not (reason and scheduler)
                text = b"" if is_final else relay.unwritten(self.run_dir).get(records.STOP, b"")
                filesystem.replace_file(request, text)
        except OSError as error:
            self.say(f"the ranks cannot be asked to save: {request}: {error.strerror}; {how}")
            return
        self.say(f"asked the ranks to save and stop at the next step; {how}")

    def _verdict(self):
        """Print why the job ended, if not regularly; return its exit code."""
        code = self.process.returncode
        code = 128 - code if code < 0 else code
        if self.was_ended:
            for line in why.handled(self.run_dir)[:1]:  # in gloo, such ranks wait for each other
                self.say(line)
            self.say(self.ending[2])
            return self.ending[1]
        seen = self.records.look(surely=True)
        if seen.finalize_timed_out and not seen.failures:
            detail = outcome.noted(self.run_dir, outcome.FINALIZE_TIMEOUT)
            self.say(f"all ranks have finished; {detail or 'only MPI_Finalize has not returned'}")
            return 0
        if self.lost_nodes:  # which has been said; Slurm has killed the other ranks because of it
            host = next(iter(self.lost_nodes))
            self.first = cause.Cause(None, host, self.lost_nodes[host], "", 0)
            return code or 1
        first = self.hang or cause.first_cause(
            seen.failures, self.deaths | self.reported, seen.ended, seen.processes, self._said(),
            self.aborted, quiet_code=0 if self.ending or self.own_lines else code,
            logged_loss=self.logged_loss)
        hidden = first and self._hidden_cause(first)
        first = hidden or first
        mark = f"[{first.rank}] " if first and self.prefix else ""
        if first and self.restarts and not hidden:
            first = cause.blame_missing(first, seen.processes)
        self.first = first
        # A crash or an exit code leaves its reason only in the rank's output.
        if (first or code) and (lines := self.hidden.get(first.rank if first else None)):
            self.say("\n".join(["the last hidden lines before the failure:", *lines]))
        if first is None:
            self._print_held()
            left = outcome.read(self.run_dir)
            if code and left and left.verdict in (outcome.FAILED, outcome.DIVERGED):
                self.say(left.why)
            elif code:
                self.say(f"the job ended with exit code {code}; no rank left a cause, as after "
                         "MPI_Abort or os._exit()")
            return code
        sys.stderr.writelines(f"{mark}{line}\n" for line in first.trace.splitlines())
        line = first.line(self.size)
        if "failed: " not in first.text:  # nobody said why: its status page may
            last = why.last_activity(self.run_dir, first.rank)
            line += f"; last seen: {last}" if last else ""
        self.say(line)
        return 1 if self.hang else first.code or code or 1

    def _hidden_cause(self, first):
        """Return the Cause that `first` has hidden, or None. It then counts as a failure."""
        failures = self.records.failures
        hidden = cause.hidden_failure(first, records.handled(self.run_dir), failures, self.size)
        if hidden is None:
            return None
        failures[hidden.rank] = hidden
        self.say(f"while rank {hidden.rank} handled an exception, {first.line(self.size)}")
        text = f"failed: {hidden.kind}: {hidden.message}"
        return cause.Cause(hidden.rank, hidden.host, text, hidden.trace, hidden.code)

    def say(self, text):
        """Print a line of the launcher's own."""
        self.screen.line(sys.stderr.buffer, f"mpitrain launch: {text}".encode())


def handled_signals():
    """Return the signals that the launcher acts on: not SIGHUP if it was started by nohup."""
    nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    return [signal.SIGINT, signal.SIGTERM, *[signal.SIGHUP] * (not nohup), *WARNINGS]


def pace(size):
    """Return the seconds between two looks into the run directory: one file system serves all."""
    return min(SLOWEST_LOOK, max(TICK, size / 1000))
