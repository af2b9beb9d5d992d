"""`mpitrain jobs why RUN`: what each rank of a run was doing last, from the files it left.

The launcher prints the same of the culprit when a job ends; this is for afterwards, or for a job
that hangs now. It reads the run directory and this node's memory, and asks no rank.
"""

import contextlib
import os
import shutil
import time
from pathlib import Path

from mpitrain.executors.watchdog import status
from mpitrain.executors.watchdog.copies import SharedFiles
from mpitrain.executors.watchdog.monitor import MAX_BACKOFF
from mpitrain.runtime import records
from mpitrain.runtime.preemption import outcome
from mpitrain.runtime.preemption.outcome import DIVERGED
from mpitrain.utils import filesystem

SILENT = 15.0  # seconds, beyond the interval at which a node's pages are copied


def last_activity(run_dir, rank):
    """Return one line on what `rank` was doing, '' if it left no page."""
    page = pages(run_dir).get(rank)
    return status.describe(page, time.time()) if page else ""


def pages(run_dir):
    """Return {rank: page} of the newest run: those in this node's memory are newer than the copies.

    Pages of an earlier run in the same directory, of ranks that this one has not, say nothing.
    """
    files, local = SharedFiles(run_dir), _local_directory(run_dir)
    versions = [*(page for copy in files.read_copies() for page in copy.pages),
                *status.read_pages(files.folder).values(),
                *(status.read_pages(local).values() if local else ())]
    versions = sorted(filter(status.is_page, versions), key=lambda page: page["time"])
    found = {page["rank"]: page for page in versions}
    newest = max(found.values(), key=lambda page: page["time"], default=None)
    return {rank: page for rank, page in found.items() if page.get("run") == newest.get("run")}


def _local_directory(run_dir):
    """Return the run's page directory on this node, '' unless it is this user's own."""
    directory = status.page_directory(status.token_of(run_dir))
    return directory if filesystem.is_private_directory(directory) else ""


def silent(found):
    """Say which hosts fell silent before the others, '' if none did. Pure.

    found: {rank: page}. That names a lost node where the batch system says nothing of it.
    """
    newest = max((page["time"] for page in found.values()), default=0.0)
    # In a long stall all nodes copy their pages, however rarely they did while training.
    stalled = any(page.get("idle", 0) > 2 * MAX_BACKOFF and page.get("stalled")
                  for page in found.values())
    hosts = {}
    for rank, page in sorted(found.items()):
        hosts.setdefault(page["host"], {})[rank] = page
    lines = []
    for host, own in sorted(hosts.items()):
        last = max(page["time"] for page in own.values())
        interval = max(page.get("interval", 0) for page in own.values())
        if newest - last > SILENT + (min(interval, MAX_BACKOFF) if stalled else interval):
            lines.append(f"{host} (rank {', '.join(map(str, own))}) fell silent "
                         f"{newest - last:.0f} s before the others")
    return "; ".join(lines)


def forget(run_dir):
    """Remove the pages and stacks that an earlier run has left in `run_dir`, and on this node."""
    SharedFiles(run_dir).remove()
    if local := _local_directory(run_dir):
        shutil.rmtree(local, ignore_errors=True)
    for path in Path(run_dir).glob("stacks.*"):
        if path.suffix[1:].isdigit():
            path.unlink(missing_ok=True)


def keep(run_dir):
    """Move this node's pages of an ended run into its run directory, for `jobs why`."""
    local, target = _local_directory(run_dir), SharedFiles(run_dir).folder
    if not local:
        return
    with contextlib.suppress(OSError):  # a full disk must not hide how the job ended
        for rank, page in status.read_pages(local).items():
            filesystem.make_directory(target)
            status.publish_page(status.page_path(target, rank), page)
    shutil.rmtree(local, ignore_errors=True)


def handled(run_dir):
    """Return a line for each rank that communicates in the handler of an exception."""
    return [f"rank {f.rank} on {f.host} communicates while it handles {f.kind}: {f.message}"
            for f in records.handled(run_dir)]


def report(run_dir):
    """Return the lines of `mpitrain jobs why`: failures first, then every rank's last page."""
    seen = records.Reader(run_dir).look()
    left = outcome.read(run_dir)
    lines = [f"the run has diverged: {left.why}"] if left and left.verdict == DIVERGED else []
    lines += handled(run_dir)
    lines += [f"rank {f.rank} on {f.host} failed: {f.kind}: {f.message}"
              for f in sorted(seen.failures.values(), key=lambda f: f.time)]
    now = time.time()
    lines += [status.describe(page, now) + (", ended regularly" if rank in seen.ended else "")
              for rank, page in sorted(pages(run_dir).items())]
    for name in sorted(os.listdir(run_dir)):  # earlier releases wrote stacks
        path = os.path.join(run_dir, name)
        if name.startswith("stacks.") and os.path.isfile(path) and os.path.getsize(path):
            lines.append(f"rank {name.partition('.')[2]} held the GIL; its stacks: {path}")
    return lines or ["no rank has left anything here: is it a run directory, and on this node?"]
