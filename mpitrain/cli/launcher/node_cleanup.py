"""Removes what a launch has left on this node. The launcher runs it on the other nodes.

    python -m mpitrain.cli.launcher.node_cleanup RUN_DIR LAUNCH JOB [HOST=FIRST-LAST ...]

LAUNCH is the attempt whose processes and files are removed, and JOB the job whose snapshots are
removed; either may be `-`. A batch script that has lost its launcher gives the JOB `last`. The
other words say which ranks each host had, so that a node reads only its own ranks' records. This is
on the path from a failure to the next step, so it imports little.
"""

import os
import shutil
import sys
from collections.abc import Sequence

from mpitrain.cli.launcher import tree
from mpitrain.runtime import arguments, attempts, cleanup
from mpitrain.utils import filesystem, node_state

NONE, LAST = "-", "last"
GONE_SECONDS = 20.0  # that killed processes get to vanish
UNKILLABLE = 3  # exit code


def command_line(run_dir: str, launch: str, job_id: str, ranks: dict[str, range]) -> list[str]:
    """Return the command that runs `main`; `ranks` are those of each host."""
    spans = [f"{host}={span[0]}-{span[-1]}" for host, span in ranks.items()]
    words = [run_dir, launch or NONE, job_id or NONE, *spans]
    return [sys.executable, "-m", "mpitrain.cli.launcher.node_cleanup", *arguments.protect(words)]


def main(argv: Sequence[str]) -> int:
    run_dir, launch, job_id, *spans = arguments.restore(argv)
    is_gone = launch == NONE or _end_attempt(run_dir, launch, spans)
    if job_id == LAST:
        filesystem.LookupCache(run_dir).refresh()
        job_id = next((str(event.get("job")) for event in attempts.history(run_dir)[-1:]), NONE)
    if job_id != NONE:
        cleanup.remove_snapshots(run_dir, job_id)
    return 0 if is_gone else UNKILLABLE


def _end_attempt(run_dir: str, launch: str, spans: Sequence[str]) -> bool:
    if not tree.kill_all(launch, GONE_SECONDS):
        return False
    own = dict(span.split("=") for span in spans).get(os.uname().nodename, "0-0")
    first, last = map(int, own.split("-"))
    filesystem.LookupCache(run_dir).refresh()
    cleanup.remove(run_dir, launch, ended=(), ranks=range(first, last + 1))
    # On a node that was slow, the pages may be those of the next attempt by now.
    if any(not attempts.Attempt(run_dir, name, 0).is_superseded() for name in ("", launch)):
        pages = node_state.page_directory(node_state.token_of(run_dir))
        if filesystem.is_private_directory(pages):
            shutil.rmtree(pages, ignore_errors=True)
    return True


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
