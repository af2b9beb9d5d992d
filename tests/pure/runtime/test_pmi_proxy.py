"""What MPICH and Slurm's PMI server say to each other arrives whole, however long a value is."""

import contextlib
import os
import random
import socket
import threading

import pytest

from mpitrain.runtime import pmi_proxy

READS = 1024  # bytes that Slurm's plugin mpi/pmi2 reads of a request, whatever its length


def serve(slurm: socket.socket, values: dict[bytes, bytes], requests: list[bytes]) -> None:
    """Answer as Slurm does: one reading is one request, and only a whole one has a value."""
    while request := slurm.recv(READS):
        requests.append(request)
        words = dict(word.split(b"=", 1) for word in request.split() if b"=" in word)
        if words.get(b"cmd") == b"put" and request.endswith(b"\n"):
            values[words[b"key"]] = words[b"value"]
            slurm.sendall(b"cmd=put_result rc=0\n")
        elif words.get(b"cmd") == b"get":
            value = values.get(words[b"key"])
            slurm.sendall(
                b"cmd=get_result rc=1\n"
                if value is None
                else b"cmd=get_result rc=0 value=%b\n" % value
            )
        else:
            slurm.sendall(b"heard\n")


@pytest.fixture
def talk():
    """Yield a function that says something through a relay and returns the answer; and what
    the server has read."""
    rank, theirs = socket.socketpair()
    ours, slurm = socket.socketpair()
    requests: list[bytes] = []

    def pass_on() -> None:
        with theirs, ours, contextlib.suppress(OSError):
            pmi_proxy.relay(theirs, ours)

    threads = [
        threading.Thread(target=pass_on),
        threading.Thread(target=serve, args=(slurm, {}, requests)),
    ]
    for thread in threads:
        thread.start()

    def say(request: bytes) -> bytes:
        rank.sendall(request)
        return rank.recv(65536)

    rank.settimeout(30)
    yield say, requests
    rank.close()
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive(), "the relay must end with its rank, the server's side with it"
    slurm.close()


def test_values_of_any_length_come_back(talk):
    say, requests = talk
    draw = random.Random(7)
    values = {
        b"-allgather-shm-%d-0-seg-1/9" % length: b"".join(
            draw.choice([b"5F", b"00", b"[34]"]) for _ in range(length)
        )[:length]
        for length in [1, 900, *range(940, 1030, 3), 1022, 5000]
    }
    for key, value in values.items():
        assert (
            say(b"cmd=put kvsname=5.0 key=%b value=%b\n" % (key, value)) == b"cmd=put_result rc=0\n"
        )
    for key, value in values.items():
        assert (
            say(b"cmd=get kvsname=5.0 key=%b\n" % key) == b"cmd=get_result rc=0 value=%b\n" % value
        )
    assert say(b"cmd=get kvsname=5.0 key=nobody's\n") == b"cmd=get_result rc=1\n"
    assert all(request.endswith(b"\n") for request in requests)


@pytest.mark.parametrize(
    "request_",
    [
        b"cmd=init pmi_version=1 pmi_subversion=1\n",
        b"    33cmd=kvs-put;key=a;value=parts:2:b;",
        b"mcmd=spawn\nnprocs=1\nexecname=a\nendcmd\n",
    ],
)
def test_all_else_passes_as_it_is(talk, request_):
    say, requests = talk
    assert say(request_) == b"heard\n"
    assert requests == [request_]


def test_only_a_rank_of_slurm_gets_one(tmp_path):
    with open(tmp_path / "file", "w") as file:  # what a descriptor means in another process
        pmi_proxy.install({})
        pmi_proxy.install({"PMI_FD": "3"})
        pmi_proxy.install({"PMI_FD": str(file.fileno()), "PMI_JOBID": "5.0"})
        assert not pmi_proxy._installed and os.path.samestat(
            os.fstat(file.fileno()), os.stat(file.name)
        )


def test_a_rank_speaks_to_its_server_through_a_process_that_ends_with_it(monkeypatch):
    monkeypatch.setattr(pmi_proxy, "_installed", [])
    rank, slurm = socket.socketpair()
    values: dict[bytes, bytes] = {}
    server = threading.Thread(target=serve, args=(slurm, values, []))
    server.start()
    pmi_proxy.install({"PMI_FD": str(rank.fileno()), "PMI_JOBID": "5.0"})
    pmi_proxy.install({"PMI_FD": str(rank.fileno()), "PMI_JOBID": "5.0"})
    (process,) = pmi_proxy._installed
    rank.settimeout(30)
    rank.sendall(b"cmd=put kvsname=5.0 key=a value=%b\n" % (b"5F" * 511))
    assert rank.recv(65536) == b"cmd=put_result rc=0\n" and len(values) == 2
    process.terminate()  # as Slurm warns all processes of a job
    rank.sendall(b"cmd=get kvsname=5.0 key=a\n")
    assert rank.recv(65536) == b"cmd=get_result rc=0 value=%b\n" % (b"5F" * 511)
    rank.close()
    assert process.wait(30) == 0
    server.join(30)
    slurm.close()
    assert not server.is_alive()
