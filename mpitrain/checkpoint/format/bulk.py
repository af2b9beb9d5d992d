"""Many bytes at once: checksums, NaN and copies, by native/bulk.c where that is built.

Elsewhere zlib makes the checksums, CRC32 too: the same numbers, more slowly. The library is the one
of the native executor, found in the same way; this module shares no code with it, for writer
processes do not import MPI. The native functions give up the GIL while they work.
"""

import ctypes
import os
import threading
import zlib
from ctypes import c_int, c_int64, c_uint64, c_void_p
from functools import cache

from mpitrain.checkpoint.format.dtypes import NAN_ABOVE
from mpitrain.checkpoint.storage import files
from mpitrain.utils.native import load_library

ROOM = 1 << 18  # bytes read at a time when only their sum is wanted: they stay in cache
Struct = c_uint64 * 3
_mine = threading.local()
passes = 0  # calls of `sums` and `sums_of_file`: by them a writer process shows its progress


class NanProbe:
    """Remembers whether the bytes that it was shown hold a NaN of this dtype; for any threads.

    Attributes:
        struct: a `struct nan_probe` of native/bulk.c, or None for a type without NaN.
    """

    def __init__(self, dtype):
        self._width, self._largest = NAN_ABOVE.get(dtype, (0, 0))
        self.struct = Struct(*_constants(self._width, self._largest)) if self._width else None

    @property
    def found(self):
        return self.struct is not None and self.struct[2] != 0

    def scan(self, data):
        """Search a buffer of whole elements, where no checksum is wanted."""
        view = memoryview(data)
        if native() is None or view.readonly or not len(view):
            self._scan_with_numpy(view)
        elif self.struct is not None:
            native().mt_probe(self.struct, address(view), len(view))

    def _scan_with_numpy(self, view):
        if self._width and (count := len(view) // self._width):
            import numpy

            positive, negative = (numpy.frombuffer(view, f"<{kind}{self._width}", count).max()
                                  for kind in "iu")
            sign = 1 << 8 * self._width - 1
            if int(positive) > self._largest or int(negative) > sign + self._largest:
                self.struct[2] = 1


@cache
def _constants(width, largest):
    magnitude, repeat = (1 << 8 * width - 1) - 1, (2**64 - 1) // (256**width - 1)
    return magnitude * repeat, (magnitude - largest) * repeat


NO_PROBE = NanProbe("uint8")


def sums(data, block, into=None, probe=NO_PROBE):
    """Return the CRC32 of each `block` bytes of the buffer `data`; the last may be shorter.

    into: a writable buffer, at least as long, that gets the bytes too, or None.
    probe: a NanProbe that sees the bytes while they are in the cache.
    """
    global passes
    passes += 1
    view = memoryview(data)
    library = native()
    if library is None or view.readonly or not len(view):  # of what is read-only all is small
        if into is not None:
            into[:len(view)] = view
        return [_sum(view[at:at + block], probe) for at in range(0, len(view), block)]
    out = (ctypes.c_uint32 * -(-len(view) // block))()
    target = None if into is None else address(into)
    library.mt_sums(address(view), len(view), block, out, target, probe.struct)
    return list(out)


def _sum(view, probe):
    probe.scan(view)
    return zlib.crc32(view)


def sums_of_file(descriptor, offset, nbytes, block, probe=NO_PROBE):
    """Return the CRC32 of each `block` bytes of a part of an open file, each byte read once.

    Raises EOFError where the file ends before, OSError.
    """
    global passes
    passes += 1
    library = native()
    room = _scratch(ROOM if library else block)
    if library is None:
        found = []
        for at in range(0, nbytes, block):
            part = room[:min(block, nbytes - at)]
            files.read_at(descriptor, part, offset + at)
            found.append(_sum(part, probe))
        return found
    out = (ctypes.c_uint32 * -(-nbytes // block))()
    got = library.mt_sums_of_file(descriptor, offset, nbytes, block, out, address(room), ROOM,
                                  probe.struct)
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
        ("mt_probe", None, [c_void_p, c_void_p, c_int64]),
        ("mt_sums", None, [c_void_p, c_int64, c_int64, *[c_void_p] * 3]),
        ("mt_sums_of_file", c_int64, [c_int, *[c_int64] * 3, *[c_void_p] * 2, c_int64, c_void_p]),
        ("mt_copy", None, [c_void_p, c_void_p, c_int64])])[0]


def _scratch(nbytes):
    """Return this thread's memory for bytes that nobody wants to keep."""
    if len(getattr(_mine, "room", b"")) < nbytes:
        _mine.room = memoryview(bytearray(nbytes))
    return _mine.room
