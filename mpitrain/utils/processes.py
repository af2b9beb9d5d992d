"""Reads /proc/PID/stat. psutil lacks its exit code, and importing it would slow a rank's start."""

from pathlib import Path
from typing import NamedTuple


class ProcessStat(NamedTuple):
    """The fields of proc(5) that mpitrain uses."""

    state: str  # "T": stopped by a signal, "t": by a debugger, "Z" or "X": dead
    parent: int
    wait_status: int  # as waitpid would return it; 0 while the process runs


def read_stat(pid: int) -> ProcessStat:
    """Return the state of a process on this host. Raises OSError if it is gone."""
    # The fields follow the program's name, which is in parentheses and may hold any bytes.
    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    wait_status = int(fields[49]) if len(fields) > 49 else 0  # not every kernel reports it
    return ProcessStat(fields[0].decode(), int(fields[1]), wait_status)
