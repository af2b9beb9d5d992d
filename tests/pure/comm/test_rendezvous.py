"""The store uses MASTER_ADDR if all nodes reach rank 0 there. Threads pose as three nodes."""

import contextlib
import errno
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from patience import PATIENCE

from mpitrain.comm import rendezvous
from mpitrain.runtime import launch

HOSTS = ["127.0.0.2", "127.0.0.3", "127.0.0.3", "127.0.0.4"]
MASTER = "127.0.0.9"
local = threading.local()


def store_hosts(*addresses):
    """Return where the ranks find the store, given the MASTER_ADDR of all or of each."""
    barrier, values = threading.Barrier(4, timeout=PATIENCE), [None] * 4
    store_host = launch.store_host

    def all_gather(value):
        values[local.rank] = value
        barrier.wait()
        gathered = list(values)
        barrier.wait()
        return gathered

    def run(rank):
        local.rank, local.environ = rank, {"MASTER_ADDR": addresses[rank % len(addresses)]}
        return rendezvous._find_server(rank, all_gather).address

    with (
        mock.patch("socket.gethostname", lambda: HOSTS[local.rank]),
        mock.patch("socket.gethostbyname_ex", lambda host: (host, [], [host])),
        mock.patch.object(launch, "store_host", lambda host: store_host(host, local.environ)),
        ThreadPoolExecutor(4) as pool,
    ):
        return set(pool.map(run, range(4)))


def test_the_address_of_rank_0_counts_on_all_ranks():
    assert store_hosts(MASTER, "", "localhost", "127.0.0.8") == {MASTER}
    assert store_hosts("", MASTER) == {HOSTS[0]}


@pytest.mark.parametrize("address", ["localhost", "127.0.0.1"])
def test_localhost_is_ignored_silently(address, capsys):
    assert store_hosts(address) == {HOSTS[0]} and not capsys.readouterr().err


@pytest.mark.parametrize("error", [socket.gaierror(), OSError(errno.EADDRNOTAVAIL, ""), TypeError])
def test_an_unknown_name_or_another_node_is_never_contacted(error, capsys):
    with (
        mock.patch("socket.create_server", side_effect=error),
        mock.patch("socket.create_connection") as connect,
    ):
        assert store_hosts(MASTER) == {HOSTS[0]}
    assert not connect.called and capsys.readouterr().err.count(MASTER) == 1


def test_a_lookup_that_hangs_is_not_awaited(monkeypatch):
    released = threading.Event()

    def hang(*args, **options):
        released.wait()
        raise socket.gaierror

    monkeypatch.setattr(socket, "create_server", hang)
    monkeypatch.setattr(rendezvous, "ADDRESS_SECONDS", 0.01)
    assert store_hosts(MASTER) == {HOSTS[0]}
    released.set()


@pytest.mark.parametrize("answer", [TimeoutError, [b"another server"]])
def test_one_node_that_does_not_reach_rank_0_rules_the_address_out(answer, monkeypatch):
    connect = socket.create_connection
    wrong = contextlib.nullcontext(mock.Mock(**{"recv.side_effect": answer}))
    monkeypatch.setattr(
        socket, "create_connection", lambda *args: wrong if local.rank == 3 else connect(*args)
    )
    assert store_hosts(MASTER) == {HOSTS[0]}


@pytest.mark.parametrize("suffix, expected", [("", ""), ("i", "sparei")])
def test_the_launchers_guess_is_not_used_and_a_suffix_follows_rank_0(suffix, expected):
    variables = {"SLURM_STEP_NODELIST": "n[1-2]", "MPITRAIN_HOST_SUFFIX": suffix}
    launch.export(launch.Identity(0, 2, 0, 1, "srun"), variables)
    assert launch.store_host("spare.cluster", variables) == expected
