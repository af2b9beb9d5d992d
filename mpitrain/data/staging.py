"""Copies files from a shared file system to node-local storage, once per node.

    DIR/mpitrain-staged-UID-HOST/       private to the user
        PATH_DIGEST/                    one source file; locked by the process that copies it
            partial                     the copy being written, or what a killed process left
            VERSION                     the complete copy, read-only

VERSION is made of the source's inode number, size and time stamps. A copy gets this name only when
it is on the disk and the source still has that version, so a reader needs no lock. Processes
coordinate through flock alone, which the kernel releases when its holder dies.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO, NamedTuple

from mpitrain.comm import ranks, world
from mpitrain.errors import UsageError
from mpitrain.runtime.staging_progress import Progress
from mpitrain.utils import filesystem, local_disk, node_state, run_clock
from mpitrain.utils.local_disk import STALL_SECONDS, Version
from mpitrain.utils.protocols import Group
from mpitrain.utils.user_code import warn

PARTIAL = "partial"
BLOCK_NBYTES = 8 << 20
POLL_SECONDS = 0.05
SLOW_DISK_RATE = 50e6  # bytes per second


class Source(NamedTuple):
    """One version of a file on the shared file system."""

    path: str  # without symbolic links
    version: Version


class LocalCopy(NamedTuple):
    """The place of a source's copy on this node."""

    path: Path
    nbytes: int

    def is_complete(self) -> bool:
        """Return whether the copy is there, whole, and in a directory that only we can write."""
        with contextlib.suppress(OSError):
            private = filesystem.is_private_directory(self.path.parents[1])
            return private and self.path.lstat().st_size == self.nbytes
        return False


def check_directory(stage: object) -> Path:
    """Return the argument `stage` as an absolute path, or raise UsageError."""
    if not isinstance(stage, str | os.PathLike) or not os.fspath(stage):
        raise UsageError(f"stage={stage!r:.80}: give a directory on each node's own disk, or None")
    name = os.path.expanduser(os.fsdecode(stage))
    if variable := re.search(r"\$[{(]?(\w+)", name):
        raise UsageError(
            f"stage={name!r}: variables are not expanded; build the path from "
            f"os.environ[{variable[1]!r}]"
        )
    return Path(name).absolute()


def find_sources(paths: Sequence[str]) -> list[Source]:
    """Return what `paths` are at present, even if another node has just replaced them."""
    _refresh_names(paths)
    real = [os.path.realpath(path) for path in paths]
    _refresh_names(set(real) - set(paths))
    try:
        return [Source(path, Version.of(path)) for path in real]
    except OSError as error:
        raise UsageError(f"cannot open {error.filename!r}: {error.strerror}") from error


def _refresh_names(paths: Iterable[str]) -> None:
    """Open the directories above `paths`: until then NFS caches which file a name stands for."""
    for directory in sorted({parent for path in paths for parent in Path(path).parents}):
        filesystem.LookupCache(str(directory)).refresh()


def stage(
    sources: Sequence[Source], directory: Path, unfit: Mapping[Source, str], comm: Group | None
) -> list[LocalCopy | None]:
    """Return this node's copy of each source, and warn once of those that have none.

    `unfit` gives the reason for each source that must not be copied. With `comm`, collective: only
    its rank 0 warns, and the first rank that lacks a copy shows the progress.
    """
    rank = ranks.in_job()[0] if comm is None else comm.rank
    root = directory / f"mpitrain-staged-{os.geteuid()}-{os.uname().nodename}"
    copies = {source: _place(source, root) for source in sources if source not in unfit}
    missing = {source: copy for source, copy in copies.items() if not copy.is_complete()}
    show = rank == 0 if comm is None else not any(comm.all_gather_object(bool(missing))[:rank])
    failed = _copy_files(missing, root, show) if missing else {}
    problem = ""
    if failed := {**failed, **unfit}:
        first, reason = next(iter(failed.items()))
        others = f" and {len(failed) - 1} more" * (len(failed) > 1)
        problem = (
            f"reading {first.path!r}{others} in place, since staging to {str(directory)!r} on "
            f"{os.uname().nodename} failed: {reason}"
        )
    problems = [problem] if comm is None else comm.all_gather_object(problem)
    if (found := list(filter(None, problems))) and (comm is None or rank == 0):
        warn(found[0] + f" ({len(found)} of {len(problems)} ranks)" * (comm is not None))
    return [None if source in failed else copies[source] for source in sources]


def _copy_files(copies: Mapping[Source, LocalCopy], root: Path, show: bool) -> dict[Source, str]:
    """Make the copies; return the reason for each that failed."""
    try:
        local_disk.make_root(root)
    except OSError as error:
        return dict.fromkeys(copies, local_disk.reason(error))
    # Until then a write could leave the version as it is, and the copy outdated for good.
    time.sleep(max(source.version.tick_seconds for source in copies))
    failed, total = {}, sum(copy.nbytes for copy in copies.values())
    announce = world.current().announce if world.is_initialized() else None
    progress = Progress(total, f"staging to {root.parent}", show, announce)
    with contextlib.closing(progress):
        for source, copy in copies.items():
            try:
                _copy_file(source, copy, progress.update)
                progress.finish_file(copy.nbytes)
            except OSError as error:
                failed[source] = local_disk.reason(error)
    return failed


def _place(source: Source, root: Path) -> LocalCopy:
    folder = hashlib.sha256(os.fsencode(source.path)).hexdigest()[:32]
    return LocalCopy(root / folder / "-".join(map(str, source.version)), source.version.nbytes)


def _copy_file(source: Source, copy: LocalCopy, report: Callable[[int], None]) -> None:
    """Make the copy, or wait for the process that makes it. Raises OSError."""
    node_state.make_private(str(copy.path.parents[1]))  # a cleaner of /tmp may have removed it
    copy.path.parent.mkdir(0o700, exist_ok=True)
    # Files are changed through `folder`: if it is removed, its path may come to name another's.
    with _lock(copy, report) as folder:
        if copy.is_complete():
            return
        with _open_source(source) as reader:
            _check_unchanged(source, Version.of_open(reader))
            for name in os.listdir(folder):  # whoever has an outdated copy open can read on
                os.unlink(name, dir_fd=folder)
            try:
                _write(reader, folder, copy.nbytes, report)
                _check_unchanged(source, Version.of(source.path))
                os.rename(PARTIAL, copy.path.name, src_dir_fd=folder, dst_dir_fd=folder)
            finally:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(PARTIAL, dir_fd=folder)


def _open_source(source: Source) -> BinaryIO:
    """Open a source that another node has found; this one may still know the file it replaced."""
    with contextlib.suppress(FileNotFoundError):
        reader = open(source.path, "rb", buffering=0)
        if Version.of_open(reader) == source.version:
            return reader
        reader.close()
    _refresh_names([source.path])
    return open(source.path, "rb", buffering=0)


def _check_unchanged(source: Source, found: Version) -> None:
    if found != source.version:
        raise OSError(errno.ESTALE, "the file is being changed, or differs between the nodes")


@contextlib.contextmanager
def _lock(copy: LocalCopy, report: Callable[[int], None]) -> Iterator[int]:
    """Lock a copy's directory and yield its descriptor; wait as long as the holder advances."""
    folder = os.open(copy.path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        nbytes, grown = 0, run_clock.now()
        while not local_disk.try_lock(folder):
            with contextlib.suppress(FileNotFoundError):
                if (found := os.lstat(PARTIAL, dir_fd=folder).st_size) != nbytes:
                    nbytes, grown = found, run_clock.now()
            # The final fsync shows no progress, and may have to write the whole file.
            limit = STALL_SECONDS + (nbytes / SLOW_DISK_RATE if nbytes == copy.nbytes else 0)
            if run_clock.now() - grown > limit:
                text = f"another process's copy has not grown for {limit:.0f} s"
                raise OSError(errno.ETIMEDOUT, text)
            report(nbytes)
            time.sleep(POLL_SECONDS)
        yield folder
    finally:
        with contextlib.suppress(OSError):
            fcntl.flock(folder, fcntl.LOCK_UN)  # another thread may have forked meanwhile
        os.close(folder)


def _write(reader: BinaryIO, folder: int, nbytes: int, report: Callable[[int], None]) -> None:
    """Write the next `nbytes` of `reader` to a new partial copy in `folder`, durably."""
    descriptor = os.open(PARTIAL, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o400, dir_fd=folder)
    with open(descriptor, "wb") as writer:
        _check_space(descriptor, nbytes)
        done = 0
        while done < nbytes:
            if not (block := reader.read(min(BLOCK_NBYTES, nbytes - done))):
                raise OSError(errno.ESTALE, "the file shrank while it was being staged")
            done += writer.write(block)
            report(done)
        writer.flush()
        os.fsync(descriptor)  # or a crash of the node could leave the name without the data


def _check_space(descriptor: int, nbytes: int) -> None:
    """Raise unless the file fits, so that the ranks do not each read a part of it in vain."""
    local_disk.check_space(descriptor, nbytes)
    if hasattr(os, "posix_fallocate"):  # statvfs does not show a quota
        try:
            os.posix_fallocate(descriptor, 0, nbytes)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                raise
        os.ftruncate(descriptor, 0)  # waiting processes read the progress from the size


Copy = LocalCopy  # its name in older pickles
