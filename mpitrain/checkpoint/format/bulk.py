"""Many bytes at once: checksums and copies, by native/bulk.c where that is built.

Elsewhere zlib makes the checksums, CRC32 too: the same numbers, more slowly. The library is the one
of the native executor, found in the same way; this module shares no code with it, for writer
processes import neither MPI nor numpy. The native functions give up the GIL while they work.
"""

import ctypes
import os
import threading
import zlib
from ctypes import c_int, c_int64, c_void_p
from functools import cache

from mpitrain.checkpoint.storage import files
from mpitrain.utils.native import load_library

ROOM = 1 << 18  # bytes read at a time when only their sum is wanted: they stay in cache
_mine = threading.local()


def sums(data, block, into=None):
    """Return the CRC32 of each `block` bytes of the buffer `data`; the last may be shorter.

    into: a writable buffer, at least as long, that gets the bytes too, or None.
    """
    view = memoryview(data)
    library = native()
    if library is None or view.readonly or not len(view):  # of what is read-only all is small
        if into is not None:
            into[:len(view)] = view
        return [zlib.crc32(view[at:at + block]) for at in range(0, len(view), block)]
    out = (ctypes.c_uint32 * -(-len(view) // block))()
    library.mt_sums(address(view), len(view), block, out, None if into is None else address(into))
    return list(out)


def sums_of_file(descriptor, offset, nbytes, block):
    """Return the CRC32 of each `block` bytes of a part of an open file, each byte read once.

    Raises EOFError where the file ends before, OSError.
    """
    library = native()
    room = _scratch(ROOM if library else block)
    if library is None:
        found = []
        for at in range(0, nbytes, block):
            part = room[:min(block, nbytes - at)]
            files.read_at(descriptor, part, offset + at)
            found.append(zlib.crc32(part))
        return found
    out = (ctypes.c_uint32 * -(-nbytes // block))()
    got = library.mt_sums_of_file(descriptor, offset, nbytes, block, out, address(room), ROOM)
    if got < 0:
        raise OSError(-got, os.strerror(-got))
    if got < nbytes:
        raise EOFError(f"the file ends before byte {offset + nbytes}")
    return list(out)


def copy(target, data):
    """Copy the buffer `data` into the buffer `target`, of the same length."""
    view = memoryview(data)
    library = native()
    if library is None or view.readonly or not len(view):
        target[:] = view
    else:
        library.mt_copy(address(target), address(view), len(view))


def address(buffer):
    """Return where the bytes of a writable buffer are, for as long as the caller holds it."""
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


@cache
def native():
    """Return the library with its functions declared; None if it is not built, or an older one."""
    return load_library([
        ("mt_sums", None, [c_void_p, c_int64, c_int64, c_void_p, c_void_p]),
        ("mt_sums_of_file", c_int64, [c_int, *[c_int64] * 3, c_void_p, c_void_p, c_int64]),
        ("mt_copy", None, [c_void_p, c_void_p, c_int64])])[0]


def _scratch(nbytes):
    """Return this thread's memory for bytes that nobody wants to keep."""
    if len(getattr(_mine, "room", b"")) < nbytes:
        _mine.room = memoryview(bytearray(nbytes))
    return _mine.room
