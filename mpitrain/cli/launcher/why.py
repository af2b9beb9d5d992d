"""`mpitrain jobs why RUN`: what each rank of a run was doing last, from the files it left.

The launcher prints the same of the culprit when a job ends; this is for afterwards, or for a job
that hangs now. It reads the run directory and this node's memory, and asks no rank.
"""

import contextlib
import os
import time
from pathlib import Path

from mpitrain.executors.watchdog import status
from mpitrain.runtime import records
from mpitrain.utils import filesystem

SILENT = 15.0  # seconds: pages of other nodes are copied every 5 s


def last_activity(run_dir, rank):
    """Return one line on what `rank` was doing, '' if it left no page."""
    page = pages(run_dir).get(rank)
    return status.describe(page, time.time()) if page else ""


def pages(run_dir):
    """Return {rank: page} of the newest run: those in this node's memory are newer than the copies.

    Pages of an earlier run in the same directory, of ranks that this one has not, say nothing.
    """
    found = status.read_pages(os.path.join(run_dir, "pages"))
    found.update(status.read_pages(status.page_directory(status.token_of(run_dir))))
    newest = max(found.values(), key=lambda page: page["time"], default=None)
    return {rank: page for rank, page in found.items() if page.get("run") == newest.get("run")}


def silent(found):
    """Say which hosts fell silent before the others, '' if none did. Pure.

    found: {rank: page}. That names a lost node where the batch system says nothing of it.
    """
    newest = max((page["time"] for page in found.values()), default=0.0)
    heard = {}
    for page in found.values():
        heard[page["host"]] = max(heard.get(page["host"], 0.0), page["time"])
    lines = []
    for host, last in sorted(heard.items()):
        if newest - last > SILENT:
            ranks = sorted(rank for rank, page in found.items() if page["host"] == host)
            lines.append(f"{host} (rank {', '.join(map(str, ranks))}) fell silent "
                         f"{newest - last:.0f} s before the others")
    return "; ".join(lines)


def forget(run_dir):
    """Remove the pages and stacks that an earlier run has left in `run_dir`, and on this node."""
    for folder in (os.path.join(run_dir, "pages"),
                   status.page_directory(status.token_of(run_dir))):
        for path in Path(folder).glob("rank-*.page"):
            path.unlink(missing_ok=True)
        with contextlib.suppress(OSError):  # there is none, or somebody keeps other things there
            os.rmdir(folder)
    for path in Path(run_dir).glob("stacks.*"):
        if path.suffix[1:].isdigit():
            path.unlink(missing_ok=True)


def keep(run_dir):
    """Move this node's pages of an ended run into its run directory, for `jobs why`."""
    source = status.page_directory(status.token_of(run_dir))
    target = os.path.join(run_dir, "pages")
    if not os.path.isdir(source):
        return
    os.makedirs(target, exist_ok=True)
    with contextlib.suppress(OSError):  # a rank that ends only now removes its page itself
        for name in os.listdir(source):
            path = os.path.join(source, name)
            filesystem.replace_file(os.path.join(target, name), Path(path).read_bytes())
            os.unlink(path)
        os.rmdir(source)


def report(run_dir):
    """Return the lines of `mpitrain jobs why`: failures first, then every rank's last page."""
    seen = records.Reader(run_dir).look()
    lines = [f"rank {f.rank} on {f.host} failed: {f.kind}: {f.message}"
             for f in sorted(seen.failures.values(), key=lambda f: f.time)]
    now = time.time()
    lines += [status.describe(page, now) + (", ended regularly" if rank in seen.ended else "")
              for rank, page in sorted(pages(run_dir).items())]
    for name in sorted(os.listdir(run_dir)):
        path = os.path.join(run_dir, name)
        if name.startswith("stacks.") and os.path.getsize(path):
            lines.append(f"rank {name.partition('.')[2]} held the GIL; its stacks: {path}")
    return lines or ["no rank has left anything here: is it a run directory, and on this node?"]
