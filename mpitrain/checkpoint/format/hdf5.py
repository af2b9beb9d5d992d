"""The only file that speaks HDF5: create files of empty datasets, and list those of a file.

The bytes of tensors do not pass through here: see `job` and `reader`, which know their offsets.
`index` runs in a process of its own, see `opening`.
"""

import contextlib
import io
import os

import h5py
import numpy

from mpitrain.checkpoint.format.dtypes import DTYPES, hdf5_type
from mpitrain.checkpoint.format.layout import (
    ALIGN_FROM,
    ALIGNMENT,
    FORMAT,
    MIN_READER,
    MOST_DATASETS,
    VERSION,
)
from mpitrain.checkpoint.reading.read_errors import DAMAGE, error_number
from mpitrain.errors import Damaged, Mismatch

NUMBERS = ("format_version", "min_reader", "step", "world_size", "block_bytes", "shards")
# How an object header of version 2 begins if its length follows, and the bytes of that length.
HEADER_STARTS = {b"OHDR\2\0": 1, b"OHDR\2\1": 2}


def create(path, datasets, attributes=None, integrity=None):
    """Create a file with every dataset allocated and none written; return where they are.

    datasets: of layout.Entry. integrity: (rows of /integrity/tensors, rows of /integrity/pieces,
    number of blocks), None for a shard; with it go the attributes. Returns offsets, one for each
    dataset, and bytes, the size of the file; with integrity also sums_at, seal_at, and sealed, the
    bytes of the tables. Raises OSError if the file is there, or whatever HDF5 meets.
    """
    made = {}
    with _writing(path, "x+", alignment_threshold=ALIGN_FROM, alignment_interval=ALIGNMENT) as file:
        make = _Maker(file)
        made["offsets"] = [make(entry.path, entry.dtype, entry.shape, entry.itemsize)
                           for entry in datasets]
        if integrity is not None:
            file.attrs["format"] = numpy.bytes_(FORMAT)
            for name, value in {"format_version": VERSION, "min_reader": MIN_READER,
                                **attributes}.items():
                file.attrs[name] = numpy.int64(value)
            rows, pieces, blocks = integrity
            make.enter("/integrity")
            tables = [file.create_dataset("integrity/tensors", data=_tensor_table(rows))]
            if pieces:
                tables.append(file.create_dataset("integrity/pieces", data=_piece_table(pieces)))
            made["sealed"] = b"".join(table[()].tobytes() for table in tables)
            made["sums_at"] = make("/integrity/crc32", "uint32", (blocks,), 4)
            made["seal_at"] = make("/integrity/seal", "uint32", (1,), 4)
    made["bytes"] = os.path.getsize(path)
    if made["bytes"] < max([made.get("seal_at", 0), *made["offsets"]]):
        raise OSError(None, "HDF5 left the file shorter than its datasets", path)
    return made


def set_step(path, step):
    """Change the step of a file that this process has created, and nothing else of it."""
    with _writing(path, "r+") as file:
        h5py.h5a.open(file.id, b"step").write(numpy.array(step, numpy.int64))


@contextlib.contextmanager
def _writing(path, mode, **options):
    """Yield an HDF5 file to write to; raise the first OSError of a write after it is closed."""
    with _QuietFile(path, mode) as raw:
        try:
            with h5py.File(raw, "w" if mode == "x+" else mode, libver=("v110", "v110"),
                           **options) as file:
                yield file
        finally:
            if raw.error is not None:
                raise OSError(raw.error.errno, raw.error.strerror, path) from None


class _QuietFile(io.FileIO):
    """Hides write errors from HDF5, which crashes the process later if it fails to close a file."""

    error = None

    def write(self, data):
        try:
            written = super().write(data)
            while written < len(data):  # the next write says why
                written += super().write(memoryview(data)[written:])
        except OSError as error:
            self._keep(error)
        return len(data)

    def truncate(self, size):
        try:
            super().truncate(size)
        except OSError as error:
            self._keep(error)
        return size

    def _keep(self, error):
        self.error = self.error or error.with_traceback(None)  # which holds HDF5's buffer


class _Maker:
    """Creates contiguous datasets that are allocated at once, never filled and carry no times."""

    def __init__(self, file):
        self.file = file.id
        self.creation = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
        self.creation.set_layout(h5py.h5d.CONTIGUOUS)
        self.creation.set_alloc_time(h5py.h5d.ALLOC_TIME_EARLY)
        self.creation.set_fill_time(h5py.h5d.FILL_TIME_NEVER)
        self.creation.set_obj_track_times(False)
        self.groups = {""}  # that are there
        self.group = h5py.h5p.create(h5py.h5p.GROUP_CREATE)
        self.group.set_obj_track_times(False)  # HDF5 1.10 keeps them if not told
        self.label = hdf5_type("text", 16)
        self.scalar = h5py.h5s.create(h5py.h5s.SCALAR)

    def __call__(self, path, dtype, shape, itemsize):
        """Create one dataset; return its offset in the file, 0 if it has no bytes."""
        self.enter(path.rpartition("/")[0])
        space = h5py.h5s.create_simple(shape) if shape else self.scalar
        dataset = h5py.h5d.create(self.file, path.encode(), hdf5_type(dtype, itemsize), space,
                                  dcpl=self.creation)
        attribute = h5py.h5a.create(dataset, b"dtype", self.label, self.scalar)
        attribute.write(numpy.array(dtype.encode(), dtype="S16"))
        return dataset.get_offset() or 0

    def enter(self, path):
        """Create a group and those above it, unless they are there."""
        if path not in self.groups:
            self.enter(path.rpartition("/")[0])
            h5py.h5g.create(self.file, path.encode(), gcpl=self.group)
            self.groups.add(path)


def _tensor_table(rows):
    """Return /integrity/tensors as an array."""
    path = max((len(row[0].encode()) for row in rows), default=1)
    shape = max((len(row[2]) for row in rows), default=1)
    kind = numpy.dtype([("path", f"S{path}"), ("dtype", "S16"), ("shape", f"S{max(1, shape)}"),
                        ("nbytes", "<u8"), ("row_nbytes", "<u8"), ("first_block", "<u8")])
    return numpy.array([(name.encode(), dtype.encode(), shape.encode(), *numbers)
                        for name, dtype, shape, *numbers in rows], kind)


def _piece_table(rows):
    """Return /integrity/pieces as an array."""
    return numpy.array(rows, numpy.dtype([("dataset", "<u8"), ("lo", "<u8"), ("hi", "<u8"),
                                          ("shard", "<u8"), ("offset", "<u8")]))


def index(path):
    """Return what a reader needs to know of a checkpoint, as plain values; see `opening`.

    path: of a shared file, or of the index of a sharded one. Raises Damaged where it is not what
    `layout` describes, Mismatch for a newer format; errors of the environment pass through.
    """
    try:
        with h5py.File(path, "r", locking=False) as file, open(path, "rb") as raw:
            head = _head(file, path)
            finder = _Finder(file, raw)
            names = ["tensors", "pieces"] if head["shards"] else ["tensors"]
            tables = [_table(finder, f"integrity/{name}") for name in names]
            columns = ["path", "dtype", "shape", "nbytes", "row_nbytes", "first_block"]
            rows = [(name.decode(), dtype.decode(), shape.decode(), *map(int, numbers))
                    for name, dtype, shape, *numbers in tables[0][()][columns].tolist()]
            pieces = ([[int(value) for value in row] for row in tables[1][()]] if head["shards"]
                      else [[number, 0, row[3], 0, finder.offset(*row[:3])]
                            for number, row in enumerate(rows)])
            sums, seal = finder.plain("integrity/crc32"), finder.plain("integrity/seal")
            return {**head, "tensors": rows, "pieces": pieces,
                    "sealed": [[table.id.get_offset() or 0, table.size * table.dtype.itemsize]
                               for table in tables],
                    "sums": [sums.id.get_offset() or 0, sums.size],
                    "seal": seal.id.get_offset() or 0}
    except (OSError, KeyError, ValueError, TypeError, RuntimeError, AttributeError) as error:
        if error_number(error) not in (None, *DAMAGE):
            raise
        text = " ".join(str(error).split())
        raise Damaged(f"{os.path.basename(path)} is not a readable checkpoint: {text}") from error


def _head(file, path):
    """Return the root attributes; refuse what is not ours or newer than we are."""
    name = os.path.basename(path)
    if bytes(file.attrs["format"]).decode() != FORMAT:
        raise Damaged(f"{name} is an HDF5 file, but not a checkpoint of mpitrain")
    versions = {key: int(file.attrs[key]) for key in NUMBERS[:2]}
    if versions["min_reader"] > VERSION:
        raise Mismatch(f"{name} is of format {versions['format_version']}, which needs a reader "
                       f"of version {versions['min_reader']}; this mpitrain reads up to "
                       f"{VERSION}: install a newer one")
    return {**versions, **{key: int(file.attrs[key]) for key in NUMBERS[2:]}}


def _table(finder, path):
    """Return a table of /integrity, in one dimension and without anything HDF5 would follow."""
    table = finder.plain(path)
    if table.ndim != 1 or any(field.hasobject for field, *_ in table.dtype.fields.values()):
        raise Damaged(f"/{path} is not a plain table")
    if table.size > MOST_DATASETS:
        raise Damaged(f"/{path} has {table.size} rows; at most {MOST_DATASETS} are read")
    return table


class _Finder:
    """Opens and checks the datasets of `file`. raw: the same file, opened as bytes."""

    def __init__(self, file, raw):
        self.file, self.raw, self.base = file.id, raw, file.userblock_size
        self.addresses = {}    # path -> where its object header is
        self.compared = set()  # (dtype, shape, header before the offset, header after it)

    def plain(self, path):
        """Return the dataset at `path` if its bytes lie in one run in this file only."""
        dataset, _ = self._open(path)
        _check_contiguous(dataset, path)
        return h5py.Dataset(dataset)

    def offset(self, path, dtype, shape):
        """Return where the dataset of a row of /integrity/tensors is, after comparing the two.

        That is slow through h5py. But shape, type, layout and attributes follow from the object
        header, so one comparison holds for all headers that differ only in the offset.
        """
        dataset, address = self._open(path)  # HDF5 verifies the header's checksum
        offset = dataset.get_offset() or 0
        self.raw.seek(self.base + address)
        width = HEADER_STARTS.get(self.raw.read(6), 0)
        header = self.raw.read(int.from_bytes(self.raw.read(width), "little"))
        key = dtype, shape, *header.split(offset.to_bytes(8, "little"), 1)
        if not header or key not in self.compared:
            _check_contiguous(dataset, path)
            _compare(dataset, path, dtype, shape)
            self.compared.add(key)
        return offset

    def _open(self, path):
        prefix = b""
        for component in path.encode().strip(b"/").split(b"/"):  # a link can replace a group, too
            prefix += b"/" + component
            if prefix not in self.addresses:
                link = self.file.links.get_info(prefix)
                if link.type != h5py.h5l.TYPE_HARD:
                    raise Damaged(f"{prefix.decode()} is a soft or external link, which is not "
                                  "followed")
                self.addresses[prefix] = link.u
        return h5py.h5d.open(self.file, prefix), self.addresses[prefix]


def _compare(dataset, path, dtype, shape):
    """Raise Damaged unless a DatasetID is what its row of /integrity/tensors says."""
    kind, label = dataset.get_type(), h5py.Dataset(dataset).attrs["dtype"]
    if ",".join(map(str, dataset.shape)) != shape:
        raise Damaged(f"{path} is {dataset.shape}, the table of tensors says ({shape})")
    if bytes(label).decode() != dtype:
        raise Damaged(f"{path} has the dtype {bytes(label).decode()!r}, but the file lists it as "
                      f"{dtype!r}; the file is damaged, so use another checkpoint")
    if dtype != "text" and dtype not in DTYPES:
        raise Damaged(f"{path} has the unknown dtype {dtype!r}")
    if not kind.equal(hdf5_type(dtype, kind.get_size())):
        raise Damaged(f"{path} says it holds {dtype}, but its HDF5 type differs")


def _check_contiguous(dataset, path):
    creation = dataset.get_create_plist()
    if (creation.get_layout() != h5py.h5d.CONTIGUOUS or creation.get_nfilters()
            or creation.get_external_count()):
        raise Damaged(f"{path} is not a contiguous dataset in the file itself")
