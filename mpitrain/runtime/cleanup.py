"""Lets the launcher remove the files that a killed rank leaves on the launcher's node.

Each rank lists its MPI shared-memory files and its multiprocessing directory in made.RANK in the
run directory, and semaphores carry the name of the launch, so other jobs' files are never touched.
Files on other nodes are left to the batch system.
"""

import contextlib
import json
import multiprocessing.process
import multiprocessing.util
import os
import re
import shutil
from collections.abc import Container
from pathlib import Path

SHARED = "/dev/shm"
# In /proc/PID/maps: the inode and path of a file of MPICH, Open MPI or UCX that is not unlinked.
_MAPPED = re.compile(rf" (\d+) +({SHARED}/(?:mpich_|\w+_segment\.|ucx_)\S+)$", re.MULTILINE)


def name_semaphores(launch: str) -> None:
    settings = getattr(multiprocessing.process.current_process(), "_config", {})  # undocumented
    settings["semprefix"] = f"/mp-{launch}"


def record(run_dir: str, rank: int) -> None:
    """Write made.RANK. Call it again after MPI_Init."""
    if multiprocessing.process.parent_process():  # a worker only inherits its rank's files
        return
    files = {multiprocessing.util.get_temp_dir(): 0}  # path: inode, or 0 for a directory
    with contextlib.suppress(OSError):  # a system without /proc
        mapped = _MAPPED.findall(Path("/proc/self/maps").read_text())
        files |= {path: int(inode) for inode, path in mapped}
    temporary = Path(run_dir, f".made.{rank}")
    with contextlib.suppress(OSError):
        temporary.write_text(json.dumps({"host": os.uname().nodename, "files": files}))
        temporary.replace(temporary.with_name(f"made.{rank}"))


def remove(run_dir: str | Path, launch: str, ended: Container[int]) -> None:
    """Remove the files of this host's ranks, except of those that have `ended` normally."""
    for listing in Path(run_dir).glob("made.*"):
        with contextlib.suppress(OSError, ValueError, KeyError):
            entry = json.loads(listing.read_text())
            if int(listing.suffix[1:]) in ended or entry["host"] != os.uname().nodename:
                continue
            for path, inode in entry["files"].items():
                if not inode:
                    shutil.rmtree(path, ignore_errors=True)
                elif os.path.exists(path) and os.stat(path).st_ino == inode:
                    os.unlink(path)
    for semaphore in Path(SHARED).glob(f"sem.mp-{launch}-*"):
        semaphore.unlink(missing_ok=True)
