"""A proxy that splits MPICH's long values for Slurm's PMI server, which reads only 1024 bytes.

MPICH publishes 4096 bytes: its address and whatever follows it in memory. Zeros are compressed but
text is not, so in a program that has read much text Slurm truncates the request and MPI_Init fails.
This file also runs as a script, one process per rank, and may import only the standard library.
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

MAX_REQUEST = 1000  # bytes of a request: Slurm takes 1024 (MAX_READLINE in its plugin mpi/pmi2)
SPLIT_PREFIX = b"parts:"  # marks the first part; MPICH's own values are hex digits
_installed: list[subprocess.Popen[bytes]] = []


def install(variables: Mapping[str, str] = os.environ) -> None:
    """Start the proxy, if `srun --mpi=pmi2` has started this process. Call it before MPI_Init."""
    if _installed or "PMI_JOBID" not in variables:  # which Hydra does not set
        return
    slurm = int(variables.get("PMI_FD", -1))
    if not _is_socket(slurm):  # a child of a rank inherits only the variables
        return
    ours, theirs = socket.socketpair()
    with ours, theirs:
        argv = [sys.executable, "-I", "-S", __file__]
        stdin = theirs.fileno()
        proxy = subprocess.Popen(argv, stdin=stdin, stdout=slurm, stderr=subprocess.DEVNULL)
        _installed.append(proxy)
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
    """Forward messages in both directions until either side closes."""
    while True:
        for source in select.select([rank, server], [], [])[0]:
            if not (data := source.recv(65536)):
                return
            if source is server:
                rank.sendall(data)
            elif data.startswith(b"cmd=get "):
                rank.sendall(_get(server, data))
            elif data.startswith(b"cmd=put "):
                rank.sendall(_put(server, _read_line(rank, data)))
            else:
                server.sendall(data)


def _put(server: socket.socket, request: bytes) -> bytes:
    """Store a value, in parts if it is long; return the server's answer."""
    if len(request) <= MAX_REQUEST:
        return _request(server, request)
    head, value = request[:-1].split(b" value=", 1)
    size = MAX_REQUEST - len(head) - 30
    count = -(-len(value) // size)
    for part in reversed(range(1, count)):
        _request(server, b"%b+%d value=%b\n" % (head, part, value[part * size : (part + 1) * size]))
    return _request(server, b"%b value=%b%d:%b\n" % (head, SPLIT_PREFIX, count, value[:size]))


def _get(server: socket.socket, request: bytes) -> bytes:
    """Return the server's answer to a request for a value, with all its parts."""
    head, found, value = _request(server, request).partition(b" value=")
    if not value.startswith(SPLIT_PREFIX):
        return head + found + value
    count, first = value.removeprefix(SPLIT_PREFIX).split(b":", 1)
    answers = [_request(server, b"%b+%d\n" % (request[:-1], part)) for part in range(1, int(count))]
    rest = [answer.partition(b" value=")[2] for answer in answers]
    return head + found + b"".join(part[:-1] for part in [first, *rest]) + b"\n"


def _request(server: socket.socket, request: bytes) -> bytes:
    server.sendall(request)
    return _read_line(server, b"")


def _read_line(source: socket.socket, data: bytes) -> bytes:
    while not data.endswith(b"\n"):
        if not (more := source.recv(65536)):
            raise EOFError
        data += more
    return data


if __name__ == "__main__":
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        signal.signal(number, signal.SIG_IGN)  # Slurm's warnings are for the rank
    with contextlib.suppress(OSError, EOFError):
        relay(socket.socket(fileno=0), socket.socket(fileno=1))
