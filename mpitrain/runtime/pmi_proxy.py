"""Long values on their way from MPICH to Slurm's PMI server, which reads 1024 bytes of a request.

MPICH tells other nodes its address and what lies behind it in memory, 4096 bytes in all. Zeros it
writes briefly, text it does not: then Slurm cuts a request in two, and MPI_Init fails, now and then
or always, in a program that has read much text. So a process beside each rank passes on all that
both say, long values in parts.

    install()   before MPI begins; does nothing unless `srun --mpi=pmi2` has started this process
"""

import contextlib
import os
import select
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Mapping, MutableMapping

LONGEST = 1000  # bytes of a request: Slurm takes 1024 (MAX_READLINE in its plugin mpi/pmi2)
PARTS = b"parts:"  # a value that begins so is the first of several; MPICH's are of hex digits
_installed: list[subprocess.Popen[bytes]] = []


def install(variables: Mapping[str, str] = os.environ) -> None:
    """Put a relay between this process and Slurm's PMI server. Local."""
    if _installed or "PMI_JOBID" not in variables:  # which Hydra does not set
        return
    slurm = int(variables.get("PMI_FD", -1))
    if not _is_socket(slurm):  # a process that a rank has started: it has only the variables
        return
    ours, theirs = socket.socketpair()
    with ours, theirs:
        _installed.append(
            subprocess.Popen(
                [sys.executable, "-I", "-S", __file__],
                stdin=theirs.fileno(),
                stdout=slurm,
                stderr=subprocess.DEVNULL,
            )
        )
        os.dup2(ours.fileno(), slurm)


def close_inherited(variables: MutableMapping[str, str] = os.environ) -> None:
    """Close the PMI socket in a forked child of a rank."""
    descriptor = int(variables.pop("PMI_FD", -1))
    if _is_socket(descriptor):
        os.close(descriptor)


def _is_socket(descriptor: int) -> bool:
    try:
        return stat.S_ISSOCK(os.fstat(descriptor).st_mode)
    except OSError:
        return False


def relay(rank: socket.socket, server: socket.socket) -> None:
    """Pass on what the two say to each other until one of them ends."""
    while True:
        for speaker in select.select([rank, server], [], [])[0]:
            said = speaker.recv(65536)
            if not said:
                return
            if speaker is server:
                rank.sendall(said)
            elif said.startswith(b"cmd=get "):
                rank.sendall(_get(server, said))
            elif said.startswith(b"cmd=put "):
                rank.sendall(_put(server, _whole(rank, said)))
            else:
                server.sendall(said)


def _put(server: socket.socket, request: bytes) -> bytes:
    """Store a value, in parts if it is long; return the server's answer."""
    if len(request) <= LONGEST:
        return _ask(server, request)
    head, value = request[:-1].split(b" value=", 1)
    size = LONGEST - len(head) - 30
    count = -(-len(value) // size)
    for part in reversed(range(1, count)):
        _ask(server, b"%b+%d value=%b\n" % (head, part, value[part * size : (part + 1) * size]))
    return _ask(server, b"%b value=%b%d:%b\n" % (head, PARTS, count, value[:size]))


def _get(server: socket.socket, request: bytes) -> bytes:
    """Return the server's answer to a request for a value, with all its parts."""
    head, found, value = _ask(server, request).partition(b" value=")
    if not value.startswith(PARTS):
        return head + found + value
    count, first = value.removeprefix(PARTS).split(b":", 1)
    rest = [
        _ask(server, b"%b+%d\n" % (request[:-1], part)).partition(b" value=")[2]
        for part in range(1, int(count))
    ]
    return head + found + b"".join(part[:-1] for part in [first, *rest]) + b"\n"


def _ask(server: socket.socket, request: bytes) -> bytes:
    server.sendall(request)
    return _whole(server, b"")


def _whole(speaker: socket.socket, said: bytes) -> bytes:
    """Return what is said with all that belongs to its line."""
    while not said.endswith(b"\n"):
        more = speaker.recv(65536)
        if not more:
            raise EOFError
        said += more
    return said


if __name__ == "__main__":
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        signal.signal(number, signal.SIG_IGN)  # Slurm's warnings are for the rank
    with contextlib.suppress(OSError, EOFError):
        relay(socket.socket(fileno=0), socket.socket(fileno=1))
