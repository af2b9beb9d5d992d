"""This node's RDMA ports: whether data goes through them, locked memory, and fork safety."""

import contextlib
import ctypes
import resource
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

DEVICES = Path("/sys/class/infiniband")
SLINGSHOT_DEVICES = Path("/sys/class/cxi")
IBV_FORK_UNNEEDED = 2  # infiniband/verbs.h: the kernel copies pinned pages at a fork
MADV_DOFORK = 11  # asm-generic/mman-common.h
MIN_MEMLOCK = 128 << 20  # bytes, as UCX's documentation recommends
CAP_IPC_LOCK = 14  # linux/capability.h: exempt from the limit
ARPHRD_INFINIBAND = 32  # linux/if_arp.h: an interface for IP over InfiniBand
COUNTER_DELAY = 0.03  # seconds: the kernel caches port counters for 10 ms
MAX_SEGMENT = 1 << 16  # bytes of one TCP segment
# Counters of sent data with their unit in bytes; the first that a port has is used. Soft-RoCE
# counts only packets, which are taken to be of the largest size.
COUNTERS = {"counters/port_xmit_data": 4, "hw_counters/tx_bytes": 1, "hw_counters/sent_pkts": 4096}
MEMLOCK_REMEDY = (
    "ask for `ulimit -l unlimited` on the compute nodes (limits.conf, or "
    "LimitMEMLOCK for slurmd); if they have it, submit with --propagate=NONE"
)
TCP_REMEDY = (
    "use the site's MPI, or select the port (UCX_NET_DEVICES; for Open MPI also "
    "OMPI_MCA_pml=ucx); if its UCX was built without --enable-mt, set "
    "MPITRAIN_THREAD_LEVEL=serialized"
)


class NodeTraffic(NamedTuple):
    """What a node sent, by its counters, while one rank sent `nbytes` to another node."""

    nbytes: int
    rdma_bytes: int | None  # None if a port has no usable counter
    tcp_segments: int

    @property
    def transport(self) -> str:
        """One of "RDMA", "TCP", "RDMA and TCP" and "unknown". Other jobs' traffic can hide TCP."""
        if self.rdma_bytes is None:
            return "unknown"
        if self.rdma_bytes >= 0.9 * self.nbytes:
            return "RDMA"
        if self.tcp_segments * MAX_SEGMENT < self.nbytes - self.rdma_bytes:
            return "unknown"  # a network without verbs, such as Slingshot
        return "TCP" if self.rdma_bytes < 0.1 * self.nbytes else "RDMA and TCP"


def active_ports(devices: Path | None = None) -> dict[str, Path]:
    """Return the sysfs directory of each active port, by a name such as "mlx5_0:1"."""
    ports = sorted((devices or DEVICES).glob("*/ports/*"))
    return {f"{p.parts[-3]}:{p.name}": p for p in ports if "ACTIVE" in _read(p / "state")}


def measure(send: Callable[[], object], nbytes: int) -> NodeTraffic:
    """Read the counters around send(), which must deliver `nbytes` to another node."""
    rdma_before = _rdma_bytes()
    tcp_before = _tcp_segments()
    send()
    time.sleep(COUNTER_DELAY)
    rdma_after = _rdma_bytes()
    sent = None if rdma_before is None or rdma_after is None else max(0, rdma_after - rdma_before)
    return NodeTraffic(nbytes, sent, _tcp_segments() - tcp_before)


def raise_memlock() -> None:
    """Raise the soft limit on locked memory to the hard limit: RDMA buffers count against it."""
    with contextlib.suppress(OSError, ValueError):
        hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)[1]
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (hard, hard))


def low_memlock() -> str:
    """Describe a hard limit on locked memory that is too low for RDMA here; else return ""."""
    limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)[1]
    ports = active_ports()
    if not ports or limit == resource.RLIM_INFINITY or limit >= MIN_MEMLOCK:
        return ""
    capabilities = _read("/proc/self/status").partition("CapEff:")[2].split()
    if capabilities and int(capabilities[0], 16) >> CAP_IPC_LOCK & 1:
        return ""
    return (
        f"locked memory is limited to {limit >> 10} KiB (ulimit -l), and RDMA over "
        f"{', '.join(ports)} can hang or fail below {MIN_MEMLOCK >> 10} KiB"
    )


def memlock_warning() -> str:
    """Return `low_memlock` with its remedy, or ""."""
    problem = low_memlock()
    return problem and f"{problem}; {MEMLOCK_REMEDY}"


def fork_hazard() -> str:
    """Return why a fork after MPI_Init is unsafe on this node; "" if it is safe.

    A fork makes pages copy-on-write. The parent's next write then moves it to a new page while the
    network card keeps using the pinned old one, which corrupts data silently. RDMAV_FORK_SAFE and
    CXI_FORK_SAFE protect only the parent: the child cannot read what was ever sent or received.
    """
    if any(SLINGSHOT_DEVICES.glob("cxi*")):
        return "Slingshot does not support access to pinned memory from a child"
    ports = active_ports()
    if ports and not _kernel_copies_on_fork():
        return (
            f"the RDMA port {', '.join(ports)} is active, and libibverbs does not report that "
            "the kernel copies pinned pages"
        )
    return ""


def inherit_pinned_memory() -> None:
    """Let the next fork inherit memory that is registered for RDMA. Only without a `fork_hazard`.

    UCX calls ibv_fork_init even where the kernel makes it needless, and older libibverbs then marks
    registered pages MADV_DONTFORK: a worker would crash on a dataset that its rank has received.
    """
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
    for line in _read("/proc/self/maps").splitlines():
        if " /dev/" not in line or " /dev/shm/" in line:  # a device's own memory stays as it is
            start, end = (int(address, 16) for address in line.split()[0].split("-"))
            madvise(start, end - start, MADV_DOFORK)


def _kernel_copies_on_fork() -> bool:
    try:
        verbs = ctypes.CDLL("libibverbs.so.1")
    except OSError:
        return False
    try:
        query = getattr(verbs, "ibv_is_fork_initialized", None)
        return query is not None and query() == IBV_FORK_UNNEEDED
    finally:  # an MPI with its own copy of the library would otherwise get this one
        ctypes.CDLL(None).dlclose(ctypes.c_void_p(verbs._handle))


def _rdma_bytes() -> int | None:
    ports, total = active_ports().values(), 0
    for port in ports:
        counts = ((_count(port / name), unit) for name, unit in COUNTERS.items())
        sent = next((count * unit for count, unit in counts if count is not None), None)
        if sent is None:
            return None
        total += sent
    # An InfiniBand port counts the TCP that it carries, too.
    for interface in {path for port in ports for path in port.parents[1].glob("device/net/*")}:
        if _count(interface / "type") == ARPHRD_INFINIBAND:
            total -= _count(interface / "statistics/tx_bytes") or 0
    return total


def _tcp_segments() -> int:
    lines = _read("/proc/net/snmp").splitlines()
    rows = [line.split() for line in lines if line.startswith("Tcp:")]
    return int(dict(zip(*rows, strict=False)).get("OutSegs", 0))


def _count(path: Path) -> int | None:
    text = _read(path).strip()
    return int(text) if text.isdigit() and int(text) != 0xFFFFFFFF else None  # 32 bits saturate


def _read(path: str | Path) -> str:
    try:
        return Path(path).read_text(errors="replace")
    except OSError:
        return ""
