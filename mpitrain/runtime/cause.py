"""Decide which rank failed first, and say so in one line.

Three witnesses, none of which sees all: the ranks' own records of exceptions; the moment at which
the launcher saw a rank's process die (on its own host); and what mpiexec said.
"""

import re
import signal
from dataclasses import dataclass

# srun names signals as the C library does, but for the kill that a cgroup's memory limit causes
_SRUN_SIGNALS = {signal.strsignal(number): int(number) for number in signal.valid_signals()}
_SRUN_SIGNALS["Out Of Memory"] = 9
# what mpiexec or srun says of a rank, or of a process, that ended it all
_SIGNALLED = (
    re.compile(r"process rank (?P<rank>\d+) with PID (?P<pid>\d+) on node (?P<host>\S+) exited on "
               r"signal (?P<signal>\d+)"),
    re.compile(r"PID (?P<pid>\d+) RUNNING AT (?P<host>\S+) = EXIT CODE: \d+ .*?"
               r"\(signal (?P<signal>\d+)\)"),
    re.compile(r"srun: error: (?P<host>\S+): tasks? (?P<rank>\d+)[-,\d]*: "
               rf"(?P<name>{'|'.join(map(re.escape, _SRUN_SIGNALS))})"),
)
_EXITED = (
    re.compile(r"Process name: \[\S*,(?P<rank>\d+)\] Exit code: (?P<code>\d+)"),
    re.compile(r"PID (?P<pid>\d+) RUNNING AT (?P<host>\S+) = EXIT CODE: (?P<code>\d+)"),
    re.compile(r"srun: error: (?P<host>\S+): tasks? (?P<rank>\d+)[-,\d]*: Exited with exit code "
               r"(?P<code>\d+)"),
    re.compile(r"process rank (?P<rank>\d+) with PID (?P<pid>\d+) on node (?P<host>\S+) exiting "
               r"improperly"),
)
# what srun says once Slurm has given a node up, or if it cannot reach one to start the ranks
_LOST = re.compile(r"^srun: error: (?:Node failure on |Task launch for \S+ failed on node "
                   r"(?=\S+: Communication connection failure))(?P<host>[\w.-]+)")
_NOT_STARTED = re.compile(r"srun: error: task (\d+) launch failed: (.+)")  # it kills the others
# what a rank itself prints after MPI_Abort, and in MPICH after a fatal error of MPI
_ABORTED = re.compile(r"^(?:Abort\(\d+\) on node|MPI_ABORT was invoked on rank)")
# what an error begins with that every rank raises because of one: see `checkpoint.agree`
_SHARED = re.compile(r"\brank (\d+) of \d+: ")
# and where they have compared something: named last is the one that differs from most; see
# `comparison.check_equal` and `executors.watchdog.blame`
_COMPARED = re.compile(r"(?: on rank \d+ and .*? on|\brank \d+ is in .*?,) rank (\d+)", re.S)
ENDED_EARLY = ("rank {} had ended its program; every rank must make the same number of steps and "
               "collective calls")
GLOO_CLOSED = re.compile(r"gloo.*(by peer|Broken pipe)")
# a rank can see that a process of its node is dying before the launcher does
_GONE = re.compile(r"\brank (\d+)'s process is gone")
# whom a rank has waited for in vain: see `executors.watchdog.blame` and `comm.roll_call`
_MISSING = (
    re.compile(r"; rank (\d+) on \S+ \(pid \d+\)[^;]*, its process is (gone|stopped)"),
    re.compile(r"; not arrived: ranks? (\d+)()"),
    re.compile(r"mpitrain.init: ranks? (\d+)()"),
)
_PARTED = ("Disagreement", "Timeout", "Broken", "UsageError")  # when ranks make different calls
_GLOO_TIMEOUT = re.compile(r"gloo.*Timed out")
SIGNAL = "signal"  # the kind of a Failure that `supervisor` records for a killed program
_HINTS = {
    signal.SIGKILL: "; if nobody sent that, the node ran out of memory",
    signal.SIGBUS: "; if nobody sent that, /dev/shm or another file system is full",
}


@dataclass(frozen=True)
class Death:
    """A rank's process that the launcher saw end."""

    time: float       # seconds since the epoch
    signal: int = 0   # 0: none, or not known
    code: int = 0     # the same


@dataclass(frozen=True)
class Said:
    """A rank that mpiexec names."""

    rank: int
    host: str
    signal: int   # 0: none
    code: int
    launch_error: str = ""


@dataclass(frozen=True)
class Cause:
    """Why the job ended: for the last line, and for the exit code."""

    rank: int | None  # None: no rank can be named
    host: str
    text: str     # what happened to it
    trace: str    # its traceback, '' if there is none
    code: int     # the exit code

    def line(self, size):
        """Return the one line that names it."""
        if self.rank is None:
            return self.text
        where = f" on {self.host}" if self.host else ""
        return f"rank {self.rank} of {size}{where} {self.text}"


def said(text, processes):
    """Return the first rank that mpiexec's own output `text` names as ended by force, or None.

    processes: {rank: Process}; an mpiexec that names only a process id is understood through it.
    """
    if match := _NOT_STARTED.search(text):
        return Said(int(match[1]), "", 0, 0, match[2])
    text = " ".join(text.split())
    for pattern in (*_SIGNALLED, *_EXITED):
        match = pattern.search(text)
        if not match:
            continue
        found = match.groupdict()
        rank = found.get("rank")
        if rank is None:
            rank = next((p.rank for p in processes.values() if p.pid == int(found["pid"])), None)
        if rank is not None:
            number = int(found.get("signal") or _SRUN_SIGNALS.get(found.get("name"), 0))
            code = 0 if number else int(found.get("code") or 0)
            return Said(int(rank), found.get("host") or "", number, code)
    return None


def aborts(line):
    """Say whether a rank's output `line` is what MPI prints when that rank calls MPI_Abort."""
    return bool(_ABORTED.match(line))


def lost_node(line):
    """Return the node that srun's `line` calls lost, '' if it is another line."""
    match = _LOST.match(line)
    return match["host"].partition(".")[0] if match else ""


def ranks_of(host, processes):
    """Return the ranks on `host`; processes: {rank: Process}, whose hosts may be full names."""
    return sorted(p.rank for p in processes.values() if p.host.partition(".")[0] == host)


def owner(rank, message):
    """Return whose failure `rank` tells of in `message`, its own or another's, and what it was."""
    match = _SHARED.search(message)
    if match is None:
        compared = _COMPARED.search(message)
        return int(compared[1]) if compared else rank, message
    return int(match[1]), message[:match.start()] + message[match.end():]


def first_cause(failures, deaths, ended, processes, mpiexec_said, aborted=None, quiet_code=0):
    """Return the Cause, or None if no rank can be named.

    failures: {rank: Failure}; deaths: {rank: Death} as seen by the launcher, without those it
    caused itself; ended: ranks that ended regularly; mpiexec_said: Said or None; aborted: the rank
    that called MPI_Abort, or None; quiet_code: the exit code of an mpiexec that ended by itself
    and printed nothing, else 0.
    """
    if mpiexec_said and mpiexec_said.launch_error:
        text = f"could not be started by Slurm ({mpiexec_said.launch_error}); see its slurmd log"
        return Cause(mpiexec_said.rank, "", text, "", 1)
    explained = set(failures) | set(ended)
    silent = {rank: death for rank, death in deaths.items() if rank not in explained}
    first = min(failures.values(), key=lambda failure: failure.time, default=None)
    gone = first and first.kind == "PeerFailed" and _GONE.search(first.message)
    if gone and int(gone[1]) in silent:
        first, silent = None, {int(gone[1]): silent[int(gone[1])]}
    if first and not any(death.time < first.time for death in silent.values()):
        if first.kind == SIGNAL:
            return Cause(first.rank, first.host, f"was ended by {first.message}", "", first.code)
        rank, message = owner(first.rank, first.message)
        host = first.host if rank == first.rank else _host(rank, processes)
        what = f"{first.kind}: {message}" if first.kind else message
        if ended and GLOO_CLOSED.search(message):
            what = f"{ENDED_EARLY.format(min(ended))}: {what}"
        return Cause(rank, host, f"failed: {what}", first.trace, first.code)
    if aborted is not None and aborted not in failures:  # MPICH lets it go on, to a regular end
        text = "called MPI_Abort, or MPI aborted it after an error such as a lost peer"
        return Cause(aborted, _host(aborted, processes), text, "", 0)
    if not failures and quiet_code not in (0, signal.SIGKILL, 128 + signal.SIGKILL):
        # after MPI_Abort, MPICH's mpiexec kills every rank and may lose the line that names it
        silent = {rank: death for rank, death in silent.items() if death.signal != signal.SIGKILL}
    if silent:
        rank = min(silent, key=lambda rank: silent[rank].time)
        seen = silent[rank]
        if seen.signal or seen.code:
            return _death(rank, processes, Said(rank, "", seen.signal, seen.code))
        return _death(rank, processes, mpiexec_said)
    if mpiexec_said and mpiexec_said.rank not in explained:
        return _death(mpiexec_said.rank, processes, mpiexec_said)
    return None


def hidden_failure(first, handled, failures, size):
    """Return the exception that a rank was handling, if the Cause `first` follows from it, or None.

    handled: the Failures of `records.handled`; failures: {rank: Failure}; size: the ranks.
    """
    is_shared = len(handled) == size and len({(one.kind, one.message) for one in handled}) == 1
    if not handled or is_shared:  # then it has not parted the ranks
        return None
    earliest = handled[0]
    if first.rank == earliest.rank and first.rank in failures:
        return earliest
    if not failures:  # gloo aborts at a message of the wrong size
        return earliest if first.code == 128 + signal.SIGABRT else None
    failure = min(failures.values(), key=lambda failure: failure.time)
    is_parted = failure.kind in _PARTED or _GLOO_TIMEOUT.search(failure.message)
    return earliest if is_parted and first.code <= 128 else None


def blame_missing(first, processes):
    """Return the Cause of the rank that `first` has waited for, if it names one; else `first`."""
    match = next(filter(None, (pattern.search(first.text) for pattern in _MISSING)), None)
    if match is None:
        return first
    rank, what = int(match[1]), "is gone" if match[2] == "gone" else "hangs"
    return Cause(rank, _host(rank, processes), f"{what}; rank {first.rank} {first.text}",
                 first.trace, 0)


def _death(rank, processes, told):
    """Return the Cause of a rank that left no record; mpiexec may have told of another rank."""
    host = _host(rank, processes) or (told.host if told else "")
    code = (128 + told.signal if told.signal else told.code) if told else 0
    if told is None or told.rank != rank:
        return Cause(rank, host, "exited silently before the others: it was killed, or called "
                     "MPI_Abort or os._exit()", "", code)
    if not told.signal:
        return Cause(rank, host, f"called os._exit({code})", "", code)
    return Cause(rank, host, f"was ended by {name_signal(told.signal)}", "", code)


def name_signal(number):
    """Return 'SIGKILL (9)', with the likely cause of that signal."""
    name = signal.Signals(number).name if number in set(signal.Signals) else "signal"
    return f"{name} ({number}){_HINTS.get(number, '')}"


def _host(rank, processes):
    return processes[rank].host if rank in processes else ""
