"""What became of a run: files in the run directory, for the batch script and for restarts.

    outcome   first line the verdict, second line why, in words; see VERDICTS
    saved     the newest step that is saved, and the seconds that saving took
    starts    a line for each start: the step that was saved then, and whether it was loaded, or
              `requeued` on request with nothing known of its progress; `advanced` once the next
              start has loaded a new checkpoint
    requeues  an id that a batch script's automatic starts share, and how many came before
    resumes   what the starts have loaded and saved; see `resumes`
    snapshot  the step that this start has loaded from a node-local snapshot, which is not saved
    signals   the numbers of the signals that the launcher has got, for `signals.Forwarder`
    heeded    how the program took the request to stop: `polled`, `signalled` or `unhandled`
    saves-on-request   the program asks whether to save, so `jobs save-now` has an effect
    left      a rank has ended its program and communicates no more: why
    exit-code   75 or 76, if the program exited with that
    finalize-timeout   all ranks have finished, and one has given up MPI_Finalize; may say why

    verdict   exit code   a batch script then
    done      0           ends: every step is done
    requeue   75          runs the job again: the state is saved, or a rank or node was lost
    stop      76          ends: somebody asked for it, or running it again would not help
    failed    1           ends: the program has a defect, or its input; its own code may replace 1
    diverged  1           ends: the model holds NaN, and would again from the same checkpoint

The file decides, the exit codes stand beside it: an mpiexec mixes the codes of its ranks, and a
batch system those of its steps. Every file appears by rename: no reader sees half of one. When a
run stops is decided in `ending`, and what may follow in `lifecycle`. Standard library only.
"""

import os
import re
import signal
from functools import reduce
from typing import NamedTuple

from mpitrain.runtime import attempts, relay
from mpitrain.runtime.preemption import lifecycle
from mpitrain.runtime.preemption.lifecycle import DIVERGED, DONE, FAILED, REQUEUE, STOP
from mpitrain.utils import filesystem

CODES = {DONE: 0, REQUEUE: 75, STOP: 76, FAILED: 1, DIVERGED: 1}
WELL = (CODES[REQUEUE], CODES[STOP])  # exit codes of a program that ended in order
OUTCOME, SAVED, STARTS = "outcome", "saved", "starts"
REQUEUES = "requeues"
FINALIZE_TIMEOUT, SNAPSHOT = "finalize-timeout", "snapshot"
SIGNALS, HEEDED, LEFT, EXIT_CODE = "signals", "heeded", "left", "exit-code"
SAVES_ON_REQUEST = "saves-on-request"
POLLED, SIGNALLED, UNHANDLED = "polled", "signalled", "unhandled"
# The reason for a stop that a batch script may revise: schedulers also preempt by SIGTERM.
TERMINATED = "ended by SIGTERM"
MAX_BYTES = 1 << 20  # that are read of a file
RESTARTS = 2  # so many restarts without a new step: the next would not help either


class Outcome(NamedTuple):
    """A verdict and its reason, in one line."""

    verdict: str
    why: str = ""

    @property
    def code(self):
        """The exit code that goes with it."""
        return CODES[self.verdict]

    @property
    def text(self):
        """What the file `outcome` holds."""
        return f"{self.verdict}\n{' '.join(self.why.split())}\n"


def record(run_dir, reported):
    """Write the Outcome that follows from a `reported` one, and return it."""
    result = following(run_dir, reported)
    write(run_dir, result)
    return result


def following(run_dir, reported):
    """Return `reported`, unless by `lifecycle` an earlier outcome or a request to stop prevails."""
    reported, left = overruled(reported, asked(run_dir)), read(run_dir)
    verdict = reduce(lifecycle.next_state, lifecycle.EVENTS[reported.verdict], state(run_dir))
    return reported if verdict == reported.verdict else Outcome(verdict, (left or reported).why)


def write(run_dir, outcome):
    """Replace the file; use `record`. A disk that refuses is no reason to fail: the codes stand."""
    _write(run_dir, OUTCOME, outcome.text)


def read(run_dir):
    """Return the Outcome that was left, or None."""
    lines = _read(run_dir, OUTCOME).splitlines()
    if not lines or lines[0] not in CODES:
        return None
    return Outcome(lines[0], lines[1] if len(lines) > 1 else "")


def ask(run_dir, verdict, why):
    """Ask the ranks to save and stop, and say what their outcome will be: the file `stop`.

    A request to stop stays as it is, except that a person's replaces a SIGTERM.
    """
    before = asked(run_dir)
    if before is None or before.verdict == REQUEUE or (before.why, verdict) == (TERMINATED, STOP):
        _write(run_dir, "stop", f"{verdict}\n{why}\n")


def asked(run_dir):
    """Return what `ask` asked for, as the Outcome of a run that heeds it; None if nobody did.

    An empty file, as `touch` makes it, asks to stop.
    """
    filesystem.LookupCache(run_dir).refresh()
    if not (os.path.exists(os.path.join(run_dir, "stop")) or "stop" in relay.unwritten(run_dir)):
        return None
    verdict, _, why = _read(run_dir, "stop").strip().partition("\n")
    return Outcome(REQUEUE if verdict == REQUEUE else STOP, why.strip())


def is_termination(number, scheduler):
    """Return whether `scheduler` may send this signal to preempt a job. LSF begins with SIGINT."""
    return number == signal.SIGTERM or (number == signal.SIGINT and scheduler == "lsf")


def state(run_dir):
    """Return the run's state in `lifecycle`."""
    left, request = read(run_dir), asked(run_dir)
    if left is not None:
        return overruled(left, request).verdict
    if request is None:
        return lifecycle.RUNNING
    event = lifecycle.WARNING if request.verdict == REQUEUE else lifecycle.STOP_REQUEST
    return lifecycle.next_state(lifecycle.RUNNING, event)


def overruled(outcome, request):
    """Return `outcome`, but `stop` for a `requeue` if `request` asks for that. Pure."""
    if request is None or request.verdict != STOP:
        return outcome
    verdict = lifecycle.next_state(outcome.verdict, lifecycle.STOP_REQUEST)
    if verdict == outcome.verdict:
        return outcome
    return Outcome(verdict, f"{request.why or 'asked to stop'}; {outcome.why}")


def note_signal(run_dir, number):
    """Note that the launcher has got a signal."""
    _write(run_dir, SIGNALS, _read(run_dir, SIGNALS) + f"{number:d}\n")


def signals(run_dir):
    """Return the numbers of the signals that the launcher has got, in order."""
    return [int(word) for word in _read(run_dir, SIGNALS).split() if word.isdigit()]


def clear(run_dir):
    """Remove an earlier run's outcome; what was saved and started stays known."""
    for name in (OUTCOME, FINALIZE_TIMEOUT, SIGNALS, HEEDED, LEFT, EXIT_CODE, SNAPSHOT,
                 SAVES_ON_REQUEST):
        remove(run_dir, name)


def remove(run_dir, name):
    """Remove one file, if it exists."""
    relay.unwritten(run_dir).pop(name, None)
    try:
        os.unlink(os.path.join(run_dir, name))
    except OSError:
        pass


def note_finalize_timeout(run_dir, why=""):
    """Note that the ranks have finished, whatever mpiexec makes of a missing MPI_Finalize."""
    _write(run_dir, FINALIZE_TIMEOUT, why)


def note(run_dir, name, text):
    """Write the file HEEDED, LEFT or EXIT_CODE, unless another rank has."""
    if not _read(run_dir, name):
        _write(run_dir, name, f"{text}\n")


def replace(run_dir, name, text):
    """Write the file REQUEUES, or that of `resumes`."""
    _write(run_dir, name, f"{text}\n")


def noted(run_dir, name):
    """Return the text of one of these files, '' if it is missing."""
    return _read(run_dir, name).strip()


def write_saved(run_dir, step, seconds=0.0):
    """Note that `step` is saved, and that saving took so many seconds."""
    _write(run_dir, SAVED, f"{step} {seconds:.3f}\n")


def read_saved(run_dir):
    """Return (step, seconds) of the newest save that was noted, (0, 0.0) if none was."""
    words = _read(run_dir, SAVED).split()
    try:
        return int(words[0]), float(words[1])
    except (IndexError, ValueError):
        return 0, 0.0


def note_start(run_dir):
    """Note that the run starts now, from the step that is saved."""
    step, _ = read_saved(run_dir)
    _write(run_dir, STARTS, _read(run_dir, STARTS) + f"{step}\n")


def correct_start(run_dir, step):
    """Note that this start has loaded `step`, perhaps of a run with another run directory."""
    before = _read(run_dir, STARTS).splitlines(keepends=True)[:-1]
    _write(run_dir, STARTS, "".join([*before, f"{step} loaded\n"]))
    if step > read_saved(run_dir)[0]:
        write_saved(run_dir, step, read_saved(run_dir)[1])


def note_snapshot(run_dir, step):
    """Note that this start has loaded `step` from a snapshot, which a requeued job would lack."""
    _write(run_dir, SNAPSHOT, f"{step}\n")


def note_requeued(run_dir):
    """Note that this start was requeued on request, with nothing known of its progress."""
    _write(run_dir, STARTS, _read(run_dir, STARTS).rstrip("\n") + " requeued\n")


def note_advanced(run_dir):
    """Note that the start before this one made progress, though stages may count the same steps."""
    lines = _read(run_dir, STARTS).splitlines()
    if len(lines) > 1 and not lines[-2].endswith(" advanced"):
        lines[-2] += " advanced"
        _write(run_dir, STARTS, "\n".join(lines) + "\n")


def was_idle(run_dir):
    """Return the step that the last start has loaded if none was saved after it, else 0."""
    last = _read(run_dir, STARTS).splitlines()[-1:]
    saved = read_saved(run_dir)[0]
    return saved if last == [f"{saved} loaded"] else 0


def starts(run_dir):
    """Return the step from which each start of the run began, the first first."""
    return [int(word) for word in _read(run_dir, STARTS).split() if word.isdigit()]


def counted_starts(run_dir):
    """Return the `starts` after the last one that has, or may have, made progress."""
    later = re.split("requeued|advanced", _read(run_dir, STARTS))[-1]
    return [int(word) for word in later.split() if word.isdigit()]


def worth_another(outcome, began, step):
    """Return `outcome`, but `stop` for a `requeue` that has not brought the run further. Pure.

    began: the step from which each start began, this one last; step: the step that is saved now.
    """
    recent = began[-(RESTARTS + 1):]
    if outcome.verdict != REQUEUE or len(recent) <= RESTARTS or any(b != step for b in recent):
        return outcome
    return Outcome(STOP, f"no step after {step} was saved in {RESTARTS} restarts; the last time: "
                   f"{outcome.why or 'no reason known'}; after fixing the cause, remove the file "
                   f"{STARTS!r} from the run directory")


def _write(run_dir, name, text):
    if not attempts.is_obsolete_rank():
        relay.write(run_dir, name, text.encode(), durable=True)


def _read(run_dir, name):
    if name in relay.unwritten(run_dir):
        return relay.unwritten(run_dir)[name].decode(errors="replace")
    filesystem.LookupCache(run_dir).refresh()  # rank 0 may be on another node than whoever asks
    try:
        return filesystem.read_file(os.path.join(run_dir, name), MAX_BYTES).decode(errors="replace")
    except OSError:
        return ""
