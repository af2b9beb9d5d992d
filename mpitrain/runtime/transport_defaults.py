"""Sets larger TCP message buffers for UCX and Open MPI, which read them in MPI_Init.

Both size a receive buffer by their own setting and trust the sender to have the same. So the
decision depends only on what all ranks of a job have in common, and `check` compares the results.

On one node, `keep_local` takes the listeners of MPI and gloo off the network instead.
"""

import re
import sys
from collections.abc import Iterator, Mapping, MutableMapping
from pathlib import Path
from typing import Any

from mpitrain import config
from mpitrain.errors import UsageError
from mpitrain.utils import accelerators, mpi_library, rdma

MAX_RANKS = 128  # UCX can hold two segments for each peer: 64 MiB at this size
# UCX also cuts long messages by this size when it sends. UCX_TCP_TX_SEG_SIZE gains nothing more.
UCX = {"UCX_TCP_RX_SEG_SIZE": "256K"}
# Up to 256 KiB and a header are sent without waiting for the receiver's reply.
OPEN_MPI = {
    f"OMPI_MCA_btl_tcp_{name}": str(257 << 10)
    for name in ("eager_limit", "rndv_eager_limit", "max_send_size")
}
LOOPBACK = dict.fromkeys(("FI_TCP_IFACE", "FI_SOCKETS_IFACE", "GLOO_SOCKET_IFNAME"), "lo")
WHEEL_BTL = "tcp,sm,self"  # the launcher's setting; the unusual order tells it from a user's
WHEEL_BTL_LOCAL = "sm,self"
UCX_NAMES = re.compile(r"UCX_(TCP_)?[TR]X_SEG_SIZE")
SITE_FILES = (  # below an installation's prefix
    "etc/ucx/ucx.conf",
    "lib/etc/ucx/ucx.conf",
    "etc/openmpi-mca-params.conf",
    "etc/openmpi/openmpi-mca-params.conf",
)


def apply(variables: MutableMapping[str, str], size: int, local_size: int) -> None:
    """Add the defaults to `variables`, but for a library in which the user or site has set one."""
    if not (config.transport_defaults_wanted(variables) and local_size < size <= MAX_RANKS):
        return
    settings = _settings(variables)
    if _ucx_uses_tcp(settings) and not any(map(UCX_NAMES.search, settings)):
        variables.update(UCX)
    if not any(name in settings for name in OPEN_MPI):
        variables.update(OPEN_MPI)


def keep_local(variables: MutableMapping[str, str]) -> None:
    """Add what keeps CPU ranks of one node off the network, unless the user or site has chosen."""
    if not config.transport_defaults_wanted(variables) or accelerators.may_be_present(variables):
        return
    if "MASTER_ADDR" in variables and variables["MASTER_ADDR"] not in ("127.0.0.1", "localhost"):
        return  # the program may meet the ranks of a launch on another node
    settings = _settings(variables)
    variables.update({name: value for name, value in LOOPBACK.items() if name not in settings})
    if not settings.keys() & {"UCX_TLS", "UCX_NET_DEVICES"}:
        # A site's Open MPI may insist on UCX, which it accepts only with an RDMA device.
        variables.update({"UCX_TLS": "^tcp"} if rdma.active_ports() else {"UCX_NET_DEVICES": "lo"})
    # Open MPI's TCP transport listens on all interfaces, whichever it is told to use.
    btl = settings.get("OMPI_MCA_btl", "^")
    if btl == WHEEL_BTL:
        variables["OMPI_MCA_btl"] = WHEEL_BTL_LOCAL
    elif btl.startswith("^") and "OMPI_MCA_btl" not in variables:
        variables["OMPI_MCA_btl"] = f"^tcp,{btl[1:]}".rstrip(",")


def find_local(variables: Mapping[str, str]) -> set[str]:
    """Return the names of those `variables` that `keep_local` may have set."""
    ours = LOOPBACK | {"UCX_TLS": "^tcp", "UCX_NET_DEVICES": "lo", "OMPI_MCA_btl": WHEEL_BTL_LOCAL}
    names = {name for name, value in ours.items() if variables.get(name) == value}
    return names | {"OMPI_MCA_btl"} if variables.get("OMPI_MCA_btl", "")[:4] == "^tcp" else names


def check(comm: Any, variables: Mapping[str, str], vendor: str) -> None:
    """Raise UsageError if only some ranks of the mpi4py `comm` have a default. Collective."""
    if comm.size > MAX_RANKS:
        return
    names = [*OPEN_MPI] if vendor == "Open MPI" else []
    if _ucx_uses_tcp(_settings(variables)):
        names += UCX
    ranks = comm.allgather({name: variables.get(name) for name in names})
    for name, default in (UCX | OPEN_MPI).items():
        values = {rank: found[name] for rank, found in enumerate(ranks) if name in found}
        first = next((rank for rank in values if values[rank] == default), None)
        other = next((rank for rank in values if values[rank] != default), None)
        if first is not None and other is not None:
            raise UsageError(
                f"{name} is {default} on rank {first} but {values[other] or 'not set'} on rank "
                f"{other}, so long messages could overflow MPI's buffers; give all ranks the same "
                "environment and configuration files and let them start MPI in the same way, or "
                "set MPITRAIN_TRANSPORT_DEFAULTS=0 on all of them"
            )


def _ucx_uses_tcp(settings: Mapping[str, str]) -> bool:
    """Return whether UCX may use TCP. If not, every rank would warn of an unused variable."""
    transports = settings.get("UCX_TLS", "all")
    listed = bool({"tcp", "all"} & set(re.findall(r"\w+", transports)))
    devices = settings.get("UCX_NET_DEVICES", "all")
    only_rdma = not devices.startswith("^") and all(":" in name for name in devices.split(","))
    return listed != transports.startswith("^") and not only_rdma


def _settings(variables: Mapping[str, str]) -> dict[str, str]:
    """Return `variables` on top of what the configuration files set, by the names of variables."""
    settings = {}
    for path in _config_files(variables):
        prefix = "" if path.name == "ucx.conf" else "OMPI_MCA_"
        try:
            text = path.read_text(errors="replace") if path.is_file() else ""
        except OSError:
            continue
        for name, value in re.findall(r"^[ \t]*(\w+)[ \t]*=[ \t]*(\S*)", text, re.MULTILINE):
            settings[prefix + name] = value
    return settings | dict(variables)


def _config_files(variables: Mapping[str, str]) -> Iterator[Path]:
    """Yield the files that UCX and Open MPI may read, the site's first."""
    libraries = [*variables.get("LD_LIBRARY_PATH", "").split(":")]
    libraries.append(mpi_library.loaded_path().rpartition("/")[0])
    prefixes = [Path("/"), Path(sys.prefix), *(Path(each).parent for each in libraries if each)]
    for prefix in dict.fromkeys(prefixes):
        yield from (prefix / name for name in SITE_FILES)
    home = variables.get("HOME", "")
    for folder in (home, variables.get("UCX_CONFIG_DIR", ""), "."):
        yield Path(folder, "ucx.conf")
    yield Path(home, ".openmpi", "mca-params.conf")
    yield from map(Path, re.findall(r"[^:,]+", variables.get("OMPI_MCA_mca_base_param_files", "")))
