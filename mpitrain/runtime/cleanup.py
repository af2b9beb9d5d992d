"""Files of a rank on its node that go at its regular end; those of a killed one go by the launcher.

    made.R in the run directory   names what rank R has: the memory that its MPI shares with others,
                                  and the folder in which its worker processes meet
    /dev/shm/sem.mp-ID-...        semaphores of worker processes: ID is the name of the launch

So it is known whose a file is, whatever else this user runs here. Files on other nodes than the
launcher's are left to the batch system.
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
# in /proc/PID/maps: inode and path of what MPICH, Open MPI and UCX share, if it has a name still
_MAPPED = re.compile(rf" (\d+) +({SHARED}/(?:mpich_|\w+_segment\.|ucx_)\S+)$", re.MULTILINE)


def name_semaphores(launch: str) -> None:
    """Let the semaphores that this process and its workers make carry the name of the launch."""
    settings = getattr(multiprocessing.process.current_process(), "_config", {})  # undocumented
    settings["semprefix"] = f"/mp-{launch}"


def record(run_dir: str, rank: int) -> None:
    """Leave made.R, or write it anew. Local; call it when MPI has begun, too."""
    if multiprocessing.process.parent_process():  # a worker: what it has, its rank has made
        return
    files = {multiprocessing.util.get_temp_dir(): 0}
    with contextlib.suppress(OSError):  # a system without /proc
        files |= {
            path: int(inode) for inode, path in _MAPPED.findall(Path("/proc/self/maps").read_text())
        }
    made = Path(run_dir, f".made.{rank}")
    with contextlib.suppress(OSError):
        made.write_text(json.dumps({"host": os.uname().nodename, "files": files}))
        made.replace(made.with_name(f"made.{rank}"))


def remove(run_dir: str | Path, launch: str, ended: Container[int]) -> None:
    """Remove what ranks of this host have left that are gone, but not those that `ended` well."""
    for record in Path(run_dir).glob("made.*"):
        with contextlib.suppress(OSError, ValueError, KeyError):
            made = json.loads(record.read_text())
            if int(record.suffix[1:]) in ended or made["host"] != os.uname().nodename:
                continue
            for path, inode in made["files"].items():
                if not inode:
                    shutil.rmtree(path, ignore_errors=True)
                elif os.path.exists(path) and os.stat(path).st_ino == inode:
                    os.unlink(path)
    for semaphore in Path(SHARED).glob(f"sem.mp-{launch}-*"):
        semaphore.unlink(missing_ok=True)
