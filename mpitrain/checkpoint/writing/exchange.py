"""How writer processes tell each other things, with files beside the temporary one: no MPI.

    <temporary>.plan         from rank 0: what `prepare` returned
    <temporary>.part-0003    from rank 3: what `write` returned, or why it failed
    <temporary>.failed       from anyone: the save will not be; why

Each file exists, empty, before anybody looks for it. An NFS client that has once missed a name
notices it only by the directory's time stamp, which two changes in one clock tick share.
"""

import contextlib
import errno
import json
import os
import time

from mpitrain.checkpoint.storage import fence, files
from mpitrain.errors import SaveFailed
from mpitrain.utils import filesystem, run_clock

PATIENCE = 1800.0  # seconds without news after which the others are taken for dead
looks = 0  # of `ask`: a writer that waits for another does not hang itself


def create(job):
    """Create the empty files that this rank will replace. Call it before any writer starts."""
    if job.rank in job.writers:
        for name in ("plan", "failed") if job.rank == 0 else (part(job.rank),):
            with open(f"{job.path}.{name}", "x"):
                pass


def tell(job, what, value):
    """Publish `value` as `what`, at once and in whole."""
    path = f"{job.path}.{what}"
    with open(f"{path}~{job.rank}", "w", opener=filesystem.open_regular) as file:
        json.dump(value, file)  # under a name of its own: several ranks may fail at once
    os.replace(f"{path}~{job.rank}", path)


def ask(job, what):
    """Wait for `what`; raises SaveFailed if the save failed meanwhile."""
    global looks
    deadline, pause, lookups = (
        run_clock.now() + PATIENCE,
        0.001,
        filesystem.LookupCache(job.directory),
    )
    while True:
        looks += 1
        lookups.refresh()
        if text := _read(job, what):
            return json.loads(text)
        if text := _read(job, "failed"):
            raise SaveFailed(json.loads(text))
        if text is None:
            fence.check(f"save {job.name}")
        if not os.path.isdir(job.directory):
            raise SaveFailed(f"the directory is gone: {job.directory!r}")
        if run_clock.now() > deadline:
            raise SaveFailed(f"timed out after {PATIENCE:g} s waiting for {what} from another "
                             "writer")
        time.sleep(pause)
        pause = min(2 * pause, 0.1)


def fail(job, text):
    """Tell everybody why the save will not be, if that can be told and nobody has."""
    with contextlib.suppress(OSError):
        if not _read(job, "failed"):
            tell(job, "failed", text)


def clear(job, failed=False):
    """Remove what was told, when all have read it; the failure, if `failed`."""
    for name in ["plan", *(part(rank) for rank in job.writers[1:])]:
        files.remove(f"{job.path}.{name}")
    if failed:
        files.remove(f"{job.path}.failed")


def part(rank):
    """Return the name of a rank's report."""
    return f"part-{rank:04d}"


def _read(job, what):
    try:
        return filesystem.read_file(f"{job.path}.{what}")
    except FileNotFoundError:  # cleared after a failure, or by the next attempt
        return None
    except OSError as error:
        if error.errno != errno.ESTALE:
            raise
        return b""  # another node is replacing it: the next look finds the new file
