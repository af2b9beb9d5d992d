"""The few file operations that a checkpoint's safety rests on. Nothing above decides here.

Every byte and every directory entry of a checkpoint goes through these, apart from the metadata
that HDF5 writes, so that a test can record or fail each operation.
"""

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import shutil

from mpitrain.utils import filesystem

REPLACED = ".replaced"  # ends the name of a checkpoint while `rename` puts another in its place


def write_at(descriptor, data, offset):
    """Write all of the buffer `data` at `offset`."""
    view = memoryview(data)
    while len(view):
        written = os.pwrite(descriptor, view, offset)
        view, offset = view[written:], offset + written


def reserve(path):
    """Take the blocks that the file at `path` is long, where the file system can without writing.

    A full disk is then known before the first byte is written, and ranks that write into one file
    do not wait for each other to find room. Raises OSError for lack of space only.
    """
    fallocate = _function("fallocate")
    size = os.path.getsize(path)
    if fallocate is None or not size:
        return
    descriptor = os.open(path, os.O_WRONLY)
    try:
        if fallocate(descriptor, 0, ctypes.c_int64(0), ctypes.c_int64(size)) != 0:
            error = ctypes.get_errno()
            if error in (errno.ENOSPC, errno.EDQUOT):
                raise OSError(error, os.strerror(error), path)
    finally:
        os.close(descriptor)


def open_direct(path):
    """Return a descriptor that writes past the page cache; None where that is no gain.

    The file systems of disks have a device with a number of its own; those of memory and networks
    have major number 0, except Lustre, whose number is a hash.
    """
    if not hasattr(os, "O_DIRECT") or os.major(os.stat(path).st_dev) == 0:
        return None
    if filesystem.mount_type(path) == "lustre":
        return None
    try:
        return os.open(path, os.O_WRONLY | os.O_DIRECT)
    except OSError:
        return None


def start_writing(descriptor, lo, hi):
    """Let the kernel begin to write these bytes, so that the sync has less to wait for.

    They are not needed again soon either: on Linux the advice says both.
    """
    if hi > lo and hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, lo, hi - lo, os.POSIX_FADV_DONTNEED)


def read_at(descriptor, buffer, offset):
    """Fill the whole of `buffer` from `offset`; raises EOFError where the file ends before."""
    view = memoryview(buffer)
    while len(view):
        got = os.preadv(descriptor, [view], offset)
        if not got:
            raise EOFError(f"the file ends before byte {offset + len(view)}")
        view, offset = view[got:], offset + got


def read_direct(descriptor, offset, nbytes):
    """Return bytes of a file, read with O_DIRECT; None if they cannot be read that way.

    No other thread may use the descriptor meanwhile.
    """
    skip = offset % mmap.PAGESIZE
    pages = mmap.mmap(-1, -(-(skip + nbytes) // mmap.PAGESIZE) * mmap.PAGESIZE)
    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, flags | getattr(os, "O_DIRECT", 0))
        count = os.preadv(descriptor, [pages], offset - skip)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return None
    finally:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, flags)
    return memoryview(pages)[skip:skip + nbytes] if count >= skip + nbytes else None


def drop_cache(path):
    """Ask the kernel to drop a file, or a directory's files, from the page cache."""
    with contextlib.suppress(OSError, AttributeError):  # whoever reads it next reports the error
        if os.path.isdir(path):
            for name in os.listdir(path):
                drop_cache(os.path.join(path, name))
        elif os.path.isfile(path):
            with open(path, "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def sync(descriptor):
    """Return when the file's bytes are on its device."""
    os.fsync(descriptor)


def sync_directory(path):
    """Return when the names in a directory are on its device, where the file system can say so."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.EBADF):
            raise
    finally:
        os.close(descriptor)


def rename(source, target):
    """Give a file or directory its final name, replacing what has it.

    What is replaced is whole until the new one is: a directory cannot be replaced in one step
    otherwise, so the two names are exchanged (Linux renameat2), and the old one is then removed. A
    file system that cannot exchange (NFS) has a moment with neither; after a crash at that moment
    `Directory.sweep` restores the old one.
    """
    try:
        os.rename(source, target)
    except (IsADirectoryError, NotADirectoryError, OSError) as error:
        if error.errno not in (errno.EISDIR, errno.ENOTDIR, errno.ENOTEMPTY, errno.EEXIST):
            raise
        if not _exchanged(source, target):
            os.lstat(source)  # without it, the target must stay
            aside = f"{source}{REPLACED}"
            os.rename(target, aside)
            try:
                os.rename(source, target)
            except FileNotFoundError:  # the next attempt has removed it, see `fence`
                os.rename(aside, target)
                raise
            os.rename(aside, source)  # half removed, it must not be restored
        remove(source)


def _exchanged(source, target):
    """Exchange two names in one step; say whether the system can."""
    renameat2 = _function("renameat2")
    here, exchange = -100, 2  # AT_FDCWD, RENAME_EXCHANGE
    return renameat2 is not None and renameat2(here, os.fsencode(source), here,
                                               os.fsencode(target), exchange) == 0


def _function(name):
    """Return a function of the C library that Python has no name for, None if it has it not."""
    try:
        return getattr(ctypes.CDLL(None, use_errno=True), name)
    except (OSError, AttributeError):
        return None


def remove(path):
    """Remove a file or a directory with all that is in it, if it is there."""
    if os.path.isdir(path) and not os.path.islink(path):
        shutil.rmtree(path, ignore_errors=True)
        return
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)


def clean_up(path):
    """Remove what a save that failed has left, where that can be done: `sweep` does it later."""
    with contextlib.suppress(OSError):
        remove(path)


def write_small(path, data, temporary, check=lambda: None):
    """Replace the file at `path` by `data`, at once and durably, unless check() raises."""
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
    try:
        write_at(descriptor, data, 0)
        sync(descriptor)
    finally:
        os.close(descriptor)
    check()
    rename(temporary, path)
    sync_directory(os.path.dirname(path) or ".")


def free_bytes(path):
    """Return how many bytes this user can still write to the file system of `path`."""
    state = os.statvfs(path)
    return state.f_bavail * state.f_frsize
