"""Reads the hosts of `-H` and `--hostfile`, in the notations of horovodrun and mpiexec."""

import os
import re

from mpitrain.errors import UsageError
from mpitrain.utils import textfile

Hosts = dict[str, int]  # name: slots, in the order given
_ENTRY = re.compile(
    r"(\w[\w.@-]*)(?:(?::|\s+slots\s*=\s*)([0-9]{1,9}))?(?:\s+max[-_]slots=[0-9]+)?"
)


def parse(text: str) -> Hosts:
    """Return the hosts of `-H node1:4,node2:4`. Raises UsageError."""
    where = f"-H {text!r}"  # once: a copy for each host would take quadratic memory
    return _collect([(where, entry) for entry in text.split(",")], "HOST:SLOTS,...")


def read(path: str) -> Hosts:
    """Return the hosts of a file with lines like `node1 slots=4`. Raises UsageError."""
    try:
        lines = [line.partition("#")[0] for line in textfile.read(path).split("\n")]
    except OSError as error:
        raise UsageError(f"--hostfile={path!r}: {error.strerror}") from None
    where = f"--hostfile={path!r}, line"
    entries = [(f"{where} {number}", line) for number, line in enumerate(lines, 1) if line.strip()]
    hosts = _collect(entries, "one host per line, as HOST slots=N or HOST:N")
    if not hosts:
        raise UsageError(f"--hostfile={path!r} names no host; give one per line, as HOST slots=N")
    return hosts


def _collect(entries: list[tuple[str, str]], notation: str) -> Hosts:
    """Sum the slots of (location, entry) by host; the default is one slot."""
    hosts: Hosts = {}
    for where, entry in entries:
        match = _ENTRY.fullmatch(entry.strip())
        if not match or int(match[2] or 1) < 1:
            raise UsageError(
                f"{where}: {entry.strip()!r} is not a host with at least one slot; give {notation}"
            )
        name = os.uname().nodename if _is_local(match[1]) else match[1]
        hosts[name] = hosts.get(name, 0) + int(match[2] or 1)
    return hosts


def _is_local(name: str) -> bool:
    return name in ("localhost", "127.0.0.1", os.uname().nodename.partition(".")[0])


def fill(hosts: Hosts, ranks: int) -> Hosts:
    """Return the number of ranks by host, filling hosts in order. Raises UsageError."""
    if ranks > sum(hosts.values()):
        raise UsageError(
            f"-n {ranks}: the hosts have only {sum(hosts.values())} slots; give more, "
            "as HOST:SLOTS, or fewer ranks"
        )
    used: Hosts = {}
    for name, slots in hosts.items():
        if count := min(slots, ranks):
            used[name] = count
            ranks -= count
    return used
