"""An MPI program that copies its own Python environment to all of its nodes.

    python -m mpitrain.cli.launcher.stage_env.broadcast DIR

Only rank 0 reads the environment, and one rank of each node writes. Rank 0 reports to the launcher
in lines of MARK and a JSON object. The launcher ends the program if these stop coming.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from mpitrain.cli.launcher.stage_env import archive, copies
from mpitrain.runtime import arguments, launch
from mpitrain.utils import local_disk

if TYPE_CHECKING:
    from mpi4py.MPI import Comm

MARK = "mpitrain-stage "
POLL_SECONDS = 0.2
REPORT_MEMBERS = 500  # between two signs of life while the environment is listed


class Failed(Exception):
    """Raised on all nodes when one of them cannot go on."""


def main(directory: str) -> None:
    MPI = launch.load_mpi()
    node = MPI.COMM_WORLD.Split_type(MPI.COMM_TYPE_SHARED)
    comm = MPI.COMM_WORLD.Split(MPI.UNDEFINED if node.rank else 0)
    if node.rank == 0:
        try:
            _stage(comm, os.path.realpath(sys.prefix), directory)
        except Failed as error:
            comm.Barrier()  # the partial copies are removed
            _report(comm, problem=str(error))
    finished = MPI.COMM_WORLD.Ibarrier()  # a blocking wait would spin on the writer's cores
    while not finished.Test():
        time.sleep(0.01)
    launch.finalize()


def _stage(comm: Comm, prefix: str, directory: str) -> None:
    """Give each node a valid copy, and report its path. Collective; raises Failed."""
    members: list[archive.FileEntry] = []
    with _on_all_nodes(comm):
        for member in archive.scan(prefix) if comm.rank == 0 else ():
            members.append(member)
            if len(members) % REPORT_MEMBERS == 0:
                _report(comm)
    copy = comm.bcast(copies.place(directory, prefix, archive.digest(members)))
    _await_other_jobs(comm, copy)
    copies.hold(copy)
    is_missing = not copies.is_valid(copy)
    if missing := comm.allreduce(int(is_missing)):
        _transfer(comm, prefix, members, copy, is_missing)
    links = [member.name for member in members if os.path.isabs(member.target)]
    links = [name for name in links if not name.startswith("bin/python")]
    _report(comm, copy=str(copy), nodes=comm.size, reused=comm.size - missing, link=links[:1])


def _await_other_jobs(comm: Comm, copy: Path) -> None:
    """Let a job that is staging to one of the nodes finish, since its copy may do for this one."""
    for _ in range(int(local_disk.STALL_SECONDS / POLL_SECONDS)):
        with _on_all_nodes(comm):
            copies.prepare(copy)
            is_writing = copies.remove_unused(copy)
        if not comm.allreduce(int(is_writing)):
            return
        _report(comm, waiting=True)
        time.sleep(POLL_SECONDS)


def _transfer(
    comm: Comm, prefix: str, members: list[archive.FileEntry], copy: Path, is_missing: bool
) -> None:
    """Broadcast rank 0's `members`; the nodes where `copy` is missing write them."""
    done, total = 0, sum(member.version.nbytes for member in members)
    needed = comm.bcast(total + len(members) * archive.BLOCK_NBYTES)
    with contextlib.ExitStack() as stack:
        with _on_all_nodes(comm):
            if is_missing:
                partial = stack.enter_context(copies.partial(copy, needed))
                unpacker = archive.Unpacker(str(partial))
        # Until then a write could leave the version as it is, and the copy outdated for good.
        # One time stamp with a fraction shows that the file system has fine ones.
        time.sleep(min((member.version.tick_seconds for member in members), default=0))
        batches = archive.pack(prefix, members, str(copy))
        batch: archive.Batch | None = []
        while (batch := comm.bcast(batch)) is not None:
            done += sum(len(data) for _, data in batch)
            _report(comm, done=min(done, total), total=total)
            with _on_all_nodes(comm):
                if is_missing:
                    unpacker.write(batch)
                batch = next(batches, None)
        with _on_all_nodes(comm):
            if is_missing:
                copies.commit(partial, unpacker.files, copy)


@contextlib.contextmanager
def _on_all_nodes(comm: Comm) -> Iterator[None]:
    """Turn an OSError of any node into Failed on all. The body must not communicate."""
    problems = []
    try:
        yield
    except OSError as error:
        problems.append(f"{os.uname().nodename}: {local_disk.reason(error)}")
    if problems := comm.allreduce(problems):
        raise Failed(f"{problems[0]} ({len(problems)} of {comm.size} nodes)")


def _report(comm: Comm, **facts: object) -> None:
    if comm.rank == 0:
        sys.stdout.write(f"{MARK}{json.dumps(facts)}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main(*arguments.restore(sys.argv[1:]))
