"""Read from a checkpoint that `opening` has listed: bytes, tensors, documents. No HDF5 library."""

import json
import os
import threading
from bisect import bisect_left
from functools import cached_property

from mpitrain.checkpoint.format.layout import ARGUMENTS, QUANTIZED, part_labels
from mpitrain.checkpoint.storage import files
from mpitrain.errors import Damaged, UsageError

OPEN_FILES = 8  # that stay open; beyond them each thread keeps only the one it used last
READ_AHEAD = 1 << 17  # bytes of the shortest read with O_DIRECT


class Reader:
    """Reads one checkpoint, in any thread; a context manager. Its tensors are new, on the CPU."""

    def __init__(self, index):
        self.index = index
        self._open = {}  # path, or id of a thread -> (path, descriptor)
        self._lock = threading.Lock()
        self._ahead = None, 0, b""  # the last direct read: (descriptor, offset, bytes)
        self._is_closed = False

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._is_closed = True
        for _, descriptor in self._open.values():
            os.close(descriptor)

    def stored(self, path):
        """Return the dataset at `path`; raises Damaged if there is none."""
        if path not in self.index.datasets:
            raise Damaged(f"{self.index.name}: there is no {path}")
        return self.index.datasets[path]

    def read(self, stored, buffer, start=0):
        """Fill `buffer` with the logical bytes of a dataset from `start` on."""
        view = memoryview(buffer)
        while len(view):
            descriptor, offset, end = self.place(stored, start)
            files.read_at(descriptor, view[:end - start], offset)
            view, start = view[end - start:], end

    def place(self, stored, at):
        """Return where byte `at` of a dataset is: (descriptor, offset, byte that is elsewhere).

        The descriptor is valid until this thread's next call of the Reader.
        """
        if stored.pieces:
            lo, hi, file, offset = stored.pieces[bisect_left(stored.pieces, (at + 1,)) - 1]
            if lo <= at < hi:  # a snapshot has gaps
                return self._descriptor(self.index.files[file]), offset + at - lo, hi
        raise Damaged(f"{self.index.name}: byte {at} of {stored.path} is nowhere")

    def read_direct(self, descriptor, offset, nbytes):
        """Like `files.read_direct`, but small neighbours share one read. For one thread only."""
        if nbytes >= READ_AHEAD:
            return files.read_direct(descriptor, offset, nbytes)
        source, start, data = self._ahead
        if source != descriptor or not start <= offset <= start + len(data) - nbytes:
            length = max(nbytes, min(READ_AHEAD, os.fstat(descriptor).st_size - offset))
            start, data = offset, files.read_direct(descriptor, offset, length) or b""
            self._ahead = descriptor, start, data
        return data[offset - start:offset - start + nbytes] or None

    def checksums(self):
        """Return the bytes of /integrity/crc32."""
        path, offset, count = self.index.sums
        buffer = bytearray(4 * count)
        files.read_at(self._descriptor(path), buffer, offset)
        return buffer

    def fill(self, tensor, path):
        """Overwrite `tensor` with what is at `path`, of the same shape and dtype."""
        from mpitrain.checkpoint.contents import dtensors
        from mpitrain.checkpoint.format.rawbytes import fill

        stored = self.stored(path)
        if dtensors.is_dtensor(tensor):
            dtensors.fill(tensor, path, lambda buffer, start: self.read(stored, buffer, start))
        else:
            fill(tensor, lambda buffer: self.read(stored, buffer))

    def tensor(self, path):
        """Return a new tensor with what is at `path`."""
        from mpitrain.checkpoint.format.rawbytes import empty

        stored = self.stored(path)
        tensor = empty(stored.dtype, stored.shape)
        self.fill(tensor, path)
        return tensor

    def unread(self, path):
        """Return a StoredTensor for what is at `path`. It can be read until this Reader closes."""
        from mpitrain.checkpoint.format.rawbytes import empty, fill
        from mpitrain.utils.pieces import StoredTensor

        stored, outline = self.stored(path), self.outline(path)

        def read(start, stop):
            if self._is_closed:  # its descriptors may be those of other files by now
                raise UsageError(f"{path} cannot be read after the load has returned")
            if not 0 <= start <= stop <= outline.numel():
                raise UsageError(f"{path} has {outline.numel()} elements, not {start} to {stop}")
            values = empty(stored.dtype, (stop - start,))
            fill(values, lambda buffer: self.read(stored, buffer, start * values.element_size()))
            return values

        return StoredTensor(outline.shape, outline.dtype, read)

    def outline(self, path):
        """Return a tensor without data, of the dtype and shape of what is at `path`."""
        import torch

        if QUANTIZED + path in self.index.datasets:
            dtype, shape = self._quantized[path]
        else:
            dtype, shape = self.stored(path).dtype, self.stored(path).shape
        return torch.empty(shape, dtype=getattr(torch, dtype), device="meta")

    @cached_property
    def _quantized(self):
        return self.document("quantized")

    def row(self, path, row):
        """Return the bytes of one row."""
        stored = self.stored(path)
        buffer = bytearray(stored.row_nbytes)
        self.read(stored, buffer, row * stored.row_nbytes)
        return bytes(buffer)

    def document(self, part):
        """Return the document of a part, still encoded, or None if there is no such part."""
        stored = self.index.datasets.get(f"/documents/{part}")
        if stored is None:
            return None
        buffer = bytearray(stored.nbytes)
        self.read(stored, buffer)
        try:
            return json.loads(buffer)
        except (ValueError, RecursionError) as error:
            raise Damaged(f"{self.index.name}: the document {part} is not valid JSON") from error

    def parts(self):
        """Return the `part_labels` of the arguments with which it was saved, but for methods."""
        names = [name for name in ARGUMENTS if f"/documents/{name}" in self.index.datasets]
        keys = {*(self.document("state") or ())} - {*self.method_keys()}
        return part_labels(names, sorted(keys))

    def method_keys(self):
        """Return the keys of `state` that hold a method that was registered on DDP or FSDP2."""
        return [key for key, state in (self.document("state") or {}).items()
                if isinstance(state, dict) and {"names", "kept"} <= state.keys()]

    def tree(self, part):
        """Return the part as it was saved, with new tensors."""
        from mpitrain.checkpoint.format.tree import decode

        return decode(self.document(part), self.tensor)

    def _descriptor(self, path):
        with self._lock:
            stays = path in self._open or len(self._open) < OPEN_FILES
            key = path if stays else threading.get_ident()
            if key in self._open and self._open[key][0] != path:
                os.close(self._open.pop(key)[1])
                self._ahead = None, 0, b""  # the next file may get the same descriptor
            if key not in self._open:
                self._open[key] = path, os.open(path, os.O_RDONLY)
            return self._open[key][1]
