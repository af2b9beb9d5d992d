"""Creates the store that torch requires, without an address or a port from the user.

Our groups never use the store; gloo and NCCL groups do. A TCPStore has no authentication, so it is
started as late as possible and listens on one address.
"""

import contextlib
import functools
import itertools
import os
import queue
import socket
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from datetime import timedelta
from multiprocessing.util import get_temp_dir
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist

from mpitrain.errors import UsageError
from mpitrain.runtime import launch, mpi_lifecycle
from mpitrain.utils import run_clock

if TYPE_CHECKING:
    from mpitrain.comm.communicator import Communicator

AllGather = Callable[[Any], list[Any]]
LOOPBACK = "127.0.0.1"
IDLE_SECONDS = 0.25  # between rank 0's looks for a request
PROBES = 8  # of one look: a probe advances MPI by one step, and a first message needs several
ADDRESS_SECONDS = 2.0  # to resolve MASTER_ADDR, and to connect to it
_serial = itertools.count()


class Server(NamedTuple):
    """Where rank 0 is to listen."""

    host: str
    address: str  # the one at which other ranks reach the host, '' if that is unclear


def store_of(comm: Communicator) -> dist.Store:
    """Return a store shared by all ranks, which must all call it. The last user removes a file."""
    if comm.node_count == 1:
        return connector_of(comm)()
    from mpi4py import MPI

    # NCCL's threads poll the store until the process ends, and must not need Python for that.
    eager = MPI.Query_thread() < MPI.THREAD_MULTIPLE or torch.accelerator.is_available()
    if any(comm.all_gather_object(eager)):
        return tcp_store(comm.rank, comm.all_gather_object)
    return dist.PrefixStore(comm.broadcast_object(str(next(_serial))), _lazy_store(comm))


def connector_of(comm: Communicator) -> Callable[[], dist.Store]:
    """Return a function that connects to a store of all ranks, without MPI. Collective."""
    if comm.size == 1:
        return dist.HashStore
    if comm.node_count > 1:
        return _tcp_connector(comm.rank, comm.all_gather_object)
    path = os.path.join(get_temp_dir(), uuid.uuid4().hex) if comm.rank == 0 else ""
    return functools.partial(dist.FileStore, comm.broadcast_object(path), comm.size)


def tcp_store(rank: int, all_gather: AllGather) -> dist.Store:
    """Return a store that rank 0 serves on a free port. All ranks must call it."""
    return _tcp_connector(rank, all_gather)()


def _tcp_connector(rank: int, all_gather: AllGather) -> Callable[[], dist.Store]:
    """If rank 0 cannot serve the store, the function that is returned raises on all ranks."""
    server = _find_server(rank, all_gather)
    store, address, problem = None, None, ""
    if rank == 0:
        try:
            store = _serve(server)
            address = store.host, store.port
        except dist.DistError as error:
            problem = f"rank 0 cannot serve torch's store on {server.host}: {error}"
    address, problem = all_gather((address, problem))[0]

    def connect() -> dist.Store:
        if problem:
            raise dist.DistNetworkError(problem)
        return dist.TCPStore(*address) if store is None else store

    return connect


@contextlib.contextmanager
def loopback_server(port: int) -> Iterator[None]:
    """Serve `port`, unless it is 0, on the loopback address, for torch's env:// in the block.

    Torch reuses a server of this process on that port, and else listens on all interfaces.
    """
    servers = []
    if 0 < port < 1 << 16:
        with contextlib.suppress(OSError):  # torch reports a port that is taken, or has it already
            servers.append(_listen(LOOPBACK, port, multi_tenant=True))
    yield


def _find_server(rank: int, all_gather: AllGather) -> Server:
    """Look rank 0's host up on another host: on its own, the name often means loopback."""
    hosts = all_gather(socket.gethostname())
    remote = next((other for other, host in enumerate(hosts) if host != hosts[0]), None)
    if remote is None:
        return Server(hosts[0], LOOPBACK)
    if name := all_gather(launch.store_host(hosts[0]))[0]:
        if address := _verify_address(name, rank, hosts, all_gather):
            return Server(hosts[0], address)
        if rank == 0:
            mpi_lifecycle.warn(0, f"not all nodes reach it as {name!r}; the store uses {hosts[0]}")
    addresses: list[str] = []
    if rank == remote:
        with contextlib.suppress(OSError):
            addresses = list(set(socket.gethostbyname_ex(hosts[0])[2]))
    addresses = all_gather(addresses)[remote]
    return Server(hosts[0], addresses[0] if len(addresses) == 1 else "")


def _verify_address(name: str, rank: int, hosts: list[str], all_gather: AllGather) -> str:
    """Return the address of `name` if all hosts reach rank 0 there, else ''. Collective."""
    bound: queue.Queue[tuple[str, int] | None] = queue.Queue()
    target, token, reached = None, uuid.uuid4().bytes, False
    if rank == 0:  # in a thread, because a name lookup has no timeout
        threading.Thread(target=_send_token, args=(name, token, bound), daemon=True).start()
        with contextlib.suppress(queue.Empty):
            target = bound.get(timeout=ADDRESS_SECONDS)
    target, token = all_gather((target, token))[0]
    if target and rank == hosts.index(hosts[rank]):
        with contextlib.suppress(OSError), socket.create_connection(target, ADDRESS_SECONDS) as tcp:
            reached = tcp.recv(len(token)) == token
    return target[0] if sum(all_gather(reached)) == len(set(hosts)) else ""


def _send_token(name: str, token: bytes, bound: queue.Queue[tuple[str, int] | None]) -> None:
    """Listen on `name`, which fails for another host's, and answer until no more clients come."""
    with contextlib.suppress(OSError, TypeError):  # TypeError: the name is malformed
        with socket.create_server((name, 0), backlog=socket.SOMAXCONN) as listener:
            listener.settimeout(5 * ADDRESS_SECONDS)
            bound.put(listener.getsockname())
            while True:
                with listener.accept()[0] as client:
                    client.sendall(token)
    bound.put(None)


def _serve(server: Server) -> dist.TCPStore:
    if server.address:
        with contextlib.suppress(OSError):  # behind NAT, the address is not one of this host
            return _listen(server.address, 0)
    return dist.TCPStore(server.host, 0, is_master=True, wait_for_workers=False)


def _listen(address: str, port: int, multi_tenant: bool = False) -> dist.TCPStore:
    listener = socket.create_server((address, port), backlog=socket.SOMAXCONN)
    return dist.TCPStore(
        address,
        listener.getsockname()[1],
        is_master=True,
        wait_for_workers=False,
        multi_tenant=multi_tenant,
        master_listen_fd=listener.detach(),
    )


class LazyStore(dist.Store):
    """A TCPStore that rank 0 starts when any rank first uses it. All ranks must construct it.

    Rank 0 may not be among its users, so a thread there answers requests for the port over MPI.
    The thread and its communicator outlive `mpitrain.shutdown()`, as gloo groups do.
    """

    timeout: timedelta  # of the base class; torch's type stubs lack it

    def __init__(self, comm: Communicator) -> None:
        super().__init__()
        self._rank = comm.rank
        self._server = _find_server(comm.rank, comm.all_gather_object)
        self._mpi = comm.caller.duplicate(comm.setup_lane, "store")
        self._store: dist.TCPStore | None = None
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._answer, name="mpitrain-store", daemon=True)
        mpi_lifecycle.thread_stoppers.append(self._close)
        if comm.rank == 0:
            self._thread.start()

    def _close(self) -> None:
        self._closed.set()
        if self._rank == 0:
            self._thread.join()

    def connect(self) -> dist.TCPStore:
        """Return the TCPStore, which the first call starts or connects to."""
        with self._lock:
            if self._store is None:
                self._store = self._request() if self._rank else _serve(self._server)
            self._store.set_timeout(self.timeout)
            return self._store

    def _request(self) -> dist.TCPStore:
        if self._closed.is_set():
            raise UsageError("the store is first used after MPI.Finalize(); call that last")
        seconds = self.timeout.total_seconds()
        deadline = run_clock.now() + seconds
        request = self._mpi.isend(None, 0)
        while not (reply := self._mpi.improbe(0)):
            if run_clock.now() > deadline:
                raise dist.DistStoreError(f"rank 0 has not started the store in {seconds:g} s")
            time.sleep(0.001)
        request.wait()
        host, port = reply.recv()
        return dist.TCPStore(host, port, timeout=self.timeout)

    def _answer(self) -> None:
        from mpi4py import MPI

        status = MPI.Status()
        while not self._closed.wait(IDLE_SECONDS):
            for _ in range(PROBES):
                while request := self._mpi.improbe(status=status):
                    request.recv()
                    store = self.connect()
                    self._mpi.send((store.host, store.port), status.source)


_lazy_store = functools.cache(LazyStore)  # torch does not keep a store's Python object alive


def _forward(name: str, target: str) -> None:
    def method(self: LazyStore, *args: Any) -> Any:
        return getattr(self.connect(), target)(*args)

    setattr(LazyStore, name, method)


for _name in ("set", "get", "add", "check", "wait", "compare_set", "delete_key", "num_keys"):
    _forward(_name, _name)
for _name in ("append", "multi_get", "multi_set", "has_extended_api", "clone"):
    _forward(_name, _name)
_forward("deleteKey", "delete_key")  # torch's C++ looks these two up by its own names
_forward("getNumKeys", "num_keys")
