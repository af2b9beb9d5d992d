"""Lets the launcher remove the files that a killed rank leaves on the launcher's node.

Each rank lists its MPI shared-memory files and its multiprocessing directory in made.RANK in the
run directory, and semaphores carry the name of the launch, so other jobs' files are never touched.
Others may be able to write to the run directory, so a list counts only if it names this launch and
nobody but this user can have written it. Files on other nodes are left to the batch system,
except with `--max-restarts` and for the snapshots of `Checkpoints`: see `launcher.node_cleanup`.
"""

import contextlib
import json
import multiprocessing.process
import multiprocessing.util
import os
import re
import shutil
import stat
import tempfile
from collections.abc import Container, Iterable
from pathlib import Path
from typing import Any

from mpitrain.utils import filesystem

SHARED = "/dev/shm"
SNAPSHOT_ROOTS = "snapshot-roots"  # in the run directory: each `local` of the job's Checkpoints
UNSAVED = "unsaved"  # in a directory of snapshots: it may hold the only copy of a run's result
# In /proc/PID/maps: the inode and path of a file of MPICH, Open MPI or UCX that is not unlinked.
_MAPPED = re.compile(rf" (\d+) +({SHARED}/(?:mpich_|\w+_segment\.|ucx_)\S+)$", re.MULTILINE)


def name_semaphores(launch: str) -> None:
    settings = getattr(multiprocessing.process.current_process(), "_config", {})  # undocumented
    settings["semprefix"] = f"/mp-{launch}"


def record(run_dir: str, rank: int, launch: str | None = None) -> None:
    """Write made.RANK. Call it again after MPI_Init."""
    if multiprocessing.process.parent_process():  # a worker only inherits its rank's files
        return
    files = {multiprocessing.util.get_temp_dir(): 0}  # path: inode, or 0 for a directory
    with contextlib.suppress(OSError):  # a system without /proc
        mapped = _MAPPED.findall(Path("/proc/self/maps").read_text())
        files |= {path: int(inode) for inode, path in mapped}
    listing = json.dumps({"launch": launch, "host": os.uname().nodename, "files": files})
    with contextlib.suppress(OSError):
        filesystem.replace_file(Path(run_dir, f"made.{rank}"), listing.encode(), mode=0o600)


def remove(
    run_dir: str | Path, launch: str, ended: Container[int], ranks: Iterable[int] | None = None
) -> None:
    """Remove the files of this host's ranks, except of those that have `ended` normally.

    `ranks`, if they are known, save reading the lists of all other hosts.
    """
    folder = Path(run_dir)
    listings = folder.glob("made.*") if ranks is None else (folder / f"made.{r}" for r in ranks)
    for listing in listings:
        with contextlib.suppress(OSError, ValueError, KeyError):
            if int(listing.suffix[1:]) not in ended:
                for path, inode in _own_files(listing, launch).items():
                    _remove(Path(path), inode)
    for semaphore in Path(SHARED).glob(f"sem.mp-{launch}-*"):
        with contextlib.suppress(OSError):  # another user can take such a name
            semaphore.unlink()


def remove_mpiexec_session(pid: int) -> None:
    """Remove the directory of a killed Open MPI mpiexec: the next with its pid would not start."""
    with contextlib.suppress(OSError):
        path = Path(tempfile.gettempdir(), f"ompi.{pid}")
        if filesystem.is_private_directory(path):
            shutil.rmtree(path)


def snapshot_prefix(job_id: str | None = None) -> str:
    """Return how the names of this user's snapshot directories begin, or those of one job."""
    return f"mpitrain-snapshots-{os.geteuid()}-" + ("" if job_id is None else f"{job_id}-")


def record_snapshot_roots(run_dir: str | Path, job_id: str, roots: Iterable[str]) -> None:
    """Add to the directories in which `remove_snapshots` looks."""
    known = snapshot_roots(run_dir, job_id)
    if new := set(roots) - known:
        listing = json.dumps({"job": job_id, "roots": sorted(known | new)}).encode()
        with contextlib.suppress(OSError):
            filesystem.replace_file(Path(run_dir, SNAPSHOT_ROOTS), listing, mode=0o600)


def remove_snapshots(run_dir: str | Path, job_id: str) -> None:
    """Remove this node's snapshots of a job that has ended, except unsaved ones. Never raises."""
    for root in snapshot_roots(run_dir, job_id):
        with contextlib.suppress(OSError):  # it may be another node's
            for name in os.listdir(root):
                path = Path(root, name)
                named = name.startswith(snapshot_prefix(job_id))
                is_own = named and filesystem.is_private_directory(path)
                if is_own and not (path / UNSAVED).exists():
                    shutil.rmtree(path, ignore_errors=True)


def snapshot_roots(run_dir: str | Path, job_id: str) -> set[str]:
    """Return the directories in which the job may have left snapshots."""
    filesystem.LookupCache(str(run_dir)).refresh()
    try:
        entry = _read_own(Path(run_dir, SNAPSHOT_ROOTS))
        return set(map(str, entry["roots"])) if entry["job"] == job_id else set()
    except OSError, ValueError, KeyError, TypeError:
        return set()


def _own_files(listing: Path, launch: str) -> dict[str, int]:
    """Return the files in `listing`, if a rank of this launch wrote it on this host."""
    entry = _read_own(listing)
    host = os.uname().nodename
    return entry["files"] if (entry["launch"], entry["host"]) == (launch, host) else {}


def _read_own(listing: Path) -> dict[str, Any]:
    """Return the JSON object in `listing`; an empty one if another user can have written it."""
    with open(listing, "rb", opener=filesystem.open_regular) as file:
        status = os.fstat(file.fileno())
        if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) or not filesystem.is_own(listing, status):
            return {}
        return json.load(file)


def _remove(path: Path, inode: int) -> None:
    if not inode:
        if path.name.startswith("pymp-") and filesystem.is_private_directory(path):
            shutil.rmtree(path, ignore_errors=True)
        return
    with contextlib.suppress(FileNotFoundError):  # another rank has listed it too
        if path.parent == Path(SHARED) and path.lstat().st_ino == inode:
            path.unlink()
