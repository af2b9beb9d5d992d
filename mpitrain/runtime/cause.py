"""Decide which rank failed first, and say so in one line.

Three witnesses, none of which sees all: the ranks' own records of exceptions; the moment at which
the launcher saw a rank's process die (on its own host); and what mpiexec said.

The earliest failure is the cause, unless it only tells of a lost peer. Then an exception of the
program is, or else a rank that died without a record and was not killed to end the job.
"""

import re
import signal
from dataclasses import dataclass, replace

from mpitrain.runtime.communication_errors import is_communication_error, is_lost_peer

# srun names signals as the C library does, but for the kill that a cgroup's memory limit causes
_SRUN_SIGNALS = {signal.strsignal(number): int(number) for number in signal.valid_signals()}
_SRUN_SIGNALS["Out Of Memory"] = 9
_SRUN_TASKS = r"srun: error: (?P<host>\S+): tasks? (?P<ranks>(?P<rank>\d+)[-,\d]*): "
_SRUN_SIGNALLED = re.compile(rf"{_SRUN_TASKS}(?P<name>{'|'.join(map(re.escape, _SRUN_SIGNALS))})")
_SRUN_EXITED = re.compile(rf"{_SRUN_TASKS}Exited with exit code (?P<code>\d+)")
_OPEN_MPI_SIGNALLED = re.compile(r"process rank (?P<ranks>(?P<rank>\d+)) with PID (?P<pid>\d+) on "
                                 r"node (?P<host>\S+) exited on signal (?P<signal>\d+)")
# what mpiexec or srun says of a rank, or of a process, that ended it all
_SIGNALLED = (
    _OPEN_MPI_SIGNALLED,
    re.compile(r"PID (?P<pid>\d+) RUNNING AT (?P<host>\S+) = EXIT CODE: \d+ .*?"
               r"\(signal (?P<signal>\d+)\)"),
    _SRUN_SIGNALLED,
)
_EXITED = (
    re.compile(r"Process name: \[\S*,(?P<rank>\d+)\] Exit code: (?P<code>\d+)"),
    re.compile(r"PID (?P<pid>\d+) RUNNING AT (?P<host>\S+) = EXIT CODE: (?P<code>\d+)"),
    _SRUN_EXITED,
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
    """A rank's process that the launcher saw end, or that it was told of."""

    time: float       # seconds since the epoch
    signal: int = 0   # 0: none, or not known
    code: int = 0     # the same
    host: str = ""    # as srun or mpiexec has named it; '' if the launcher saw the death itself
    is_ours: bool = False  # the launcher had begun to kill the ranks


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
    ended_early: bool = False  # it has lost a peer because that one's program had ended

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
            return Said(int(rank), found.get("host") or "", *_status(found))
    return None


def reported_deaths(text, now):
    """Return {rank: Death} of the ranks that srun or Open MPI names in `text`, at the time `now`.

    srun names each task that ends badly, and only then signals the others (Slurm,
    src/srun/launch.c, _task_finish). MPICH may name just a rank that it has killed itself.
    """
    text = " ".join(text.split())
    deaths = {}
    for pattern in (_SRUN_SIGNALLED, _SRUN_EXITED, _OPEN_MPI_SIGNALLED):
        for match in pattern.finditer(text):
            death = Death(now, *_status(match.groupdict()), host=match["host"])
            for low, high in re.findall(r"(\d+)(?:-(\d+))?", match["ranks"]):
                deaths |= dict.fromkeys(range(int(low), int(high or low) + 1), death)
    return deaths


def _status(found):
    """Return (signal, exit code) from the groups that one of the patterns has `found`."""
    number = int(found.get("signal") or _SRUN_SIGNALS.get(found.get("name"), 0))
    return number, 0 if number else int(found.get("code") or 0)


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


def first_cause(failures, deaths, ended, processes, mpiexec_said, aborted=None, quiet_code=0,
                logged_loss=()):
    """Return the Cause, or None if no rank can be named.

    failures: {rank: Failure}; deaths: {rank: Death}, until the launcher ended the job; ended:
    ranks that ended regularly; mpiexec_said: Said or None; aborted: the rank that called MPI_Abort,
    or None; quiet_code: the exit code of an mpiexec that ended by itself and printed nothing, else
    0; logged_loss: the ranks whose output tells of a lost peer.
    """
    if mpiexec_said and mpiexec_said.launch_error:
        text = f"could not be started by Slurm ({mpiexec_said.launch_error}); see its slurmd log"
        return Cause(mpiexec_said.rank, "", text, "", 1)
    explained = set(failures) | set(ended)
    silent = {rank: death for rank, death in deaths.items() if rank not in explained}
    survivors = _survivors(failures, silent, logged_loss)
    first = _first_failure(failures, survivors)
    # From then on, srun or mpiexec may have been ending the other ranks.
    cleanup = min((deaths[rank].time for rank in {*failures, *survivors} if rank in deaths),
                  default=float("inf"))
    suspects = {rank: death for rank, death in silent.items()
                if rank not in survivors and not _is_cleanup(death, cleanup)}
    gone = first and first.kind == "PeerFailed" and _GONE.search(first.message)
    if gone and int(gone[1]) in silent:
        first, suspects = None, {int(gone[1]): silent[int(gone[1])]}
    # The order of the deaths guards against a rank's clock that is ahead of the launcher's.
    if first and not any(death.time < min(first.time, cleanup) for death in suspects.values()):
        ended_early = bool(ended and GLOO_CLOSED.search(first.message))
        if ended_early:
            suspects = {rank: death for rank, death in suspects.items() if death.time < cleanup}
        if first.rank in survivors and suspects:
            return _lost_peer(first, _first_death(suspects, processes, mpiexec_said))
        return _failed(first, processes, min(ended) if ended_early else None)
    silent = suspects or silent
    if aborted is not None and aborted not in failures:  # MPICH lets it go on, to a regular end
        text = "called MPI_Abort, or MPI aborted it after an error such as a lost peer"
        return Cause(aborted, _host(aborted, processes), text, "", 0)
    if not failures and quiet_code not in (0, signal.SIGKILL, 128 + signal.SIGKILL):
        # after MPI_Abort, MPICH's mpiexec kills every rank and may lose the line that names it
        silent = {rank: death for rank, death in silent.items() if death.signal != signal.SIGKILL}
    if silent:
        return _first_death(silent, processes, mpiexec_said)
    if mpiexec_said and mpiexec_said.rank not in explained:
        return _death(mpiexec_said.rank, processes, mpiexec_said)
    return None


def _survivors(failures, silent, logged_loss):
    """Return the ranks that have ended because they lost a peer; silent: {rank: Death}."""
    survivors = {rank for rank, failure in failures.items() if is_lost_peer(failure)}
    for rank in logged_loss:
        if rank in silent and silent[rank].signal in (0, signal.SIGABRT):
            survivors.add(rank)
        elif rank in failures:  # of a program that we do not run, `supervisor` has just the code
            failure = failures[rank]
            if failure.kind in ("", SIGNAL) and failure.code in (1, 128 + signal.SIGABRT):
                survivors.add(rank)
    return survivors


def _first_failure(failures, survivors):
    """Return the earliest Failure, or the one that it follows from; None if there is none."""
    ordered = sorted(failures.values(), key=lambda failure: failure.time)
    if not ordered or ordered[0].rank not in survivors:
        return next(iter(ordered), None)
    # A `finally` block can close a rank's connections before its exception is recorded.
    others = [failure for failure in ordered
              if failure.rank not in survivors and failure.code != 128 + signal.SIGTERM]
    bugs = [failure for failure in others if is_program_fault(failure)]
    killed = [failure for failure in others if failure.kind == SIGNAL]
    return (bugs or killed or ordered)[0]


def _is_cleanup(death, cleanup):
    """Say whether `death` is part of ending the job, which may have begun at the time `cleanup`."""
    if death.is_ours:
        return True
    if death.time < cleanup:
        return False
    # A survivor may be reported first: a node holds its report back for 0.1 s (Slurm,
    # slurmstepd/mgr.c, _wait_for_all_tasks). srun's own signal is SIGTERM, with SIGKILL only after
    # KillWait (src/srun/launch.c, _task_finish).
    return not death.host or death.signal == signal.SIGTERM


def _failed(failure, processes, ended_rank):
    """Return the Cause of a Failure; ended_rank: the peer that has left it waiting, or None."""
    if failure.kind == SIGNAL:
        text = f"was ended by {failure.message}"
        return Cause(failure.rank, failure.host, text, "", failure.code)
    rank, message = owner(failure.rank, failure.message)
    host = failure.host if rank == failure.rank else _host(rank, processes)
    what = f"{failure.kind}: {message}" if failure.kind else message
    if ended_rank is not None:
        what = f"{ENDED_EARLY.format(ended_rank)}: {what}"
    return Cause(rank, host, f"failed: {what}", failure.trace, failure.code, ended_rank is not None)


def _first_death(deaths, processes, mpiexec_said):
    rank = min(deaths, key=lambda rank: deaths[rank].time)
    seen = deaths[rank]
    if seen.signal or seen.code:
        return _death(rank, processes, Said(rank, seen.host, seen.signal, seen.code))
    return _death(rank, processes, mpiexec_said)


def _lost_peer(failure, death):
    """Return the Cause `death` with the survivor's Failure, which is the lead if a link broke."""
    sentence = re.split(r"\. |\n", failure.message)[0]
    error = f"{failure.kind}: {sentence}" if failure.kind else sentence
    return replace(death, text=f"{death.text}; rank {failure.rank} lost a peer ({error})")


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
    if first.code == 128 + signal.SIGABRT and all(map(is_lost_peer, failures.values())):
        return earliest  # gloo aborts at a message of the wrong size
    if not failures:
        return None
    failure = min(failures.values(), key=lambda failure: failure.time)
    is_parted = failure.kind in _PARTED or _GLOO_TIMEOUT.search(failure.message)
    return earliest if is_parted and first.code <= 128 else None


def is_program_fault(failure):
    """Say whether a Failure is the program's own, and not a signal or an error of communication."""
    return failure.kind != SIGNAL and not is_communication_error(failure)


def blame_missing(first, processes):
    """Return the Cause of the rank that `first` has waited for, if it names one; else `first`."""
    match = next(filter(None, (pattern.search(first.text) for pattern in _MISSING)), None)
    if match is None or int(match[1]) == first.rank:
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
