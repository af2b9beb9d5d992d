"""Open a checkpoint: what it holds is listed by a process of its own, under limits.

libhdf5 can crash or run away on a file that someone forged or a disk garbled; then that process
ends, and the file is called damaged. What it lists is checked against the sizes of the files, and
from then on a checkpoint is bytes at known offsets: the training process gives libhdf5 only files
that it has just written. If the process cannot start, is killed or runs into a limit of the user's,
that says nothing about the file: it is Unreadable.
"""

import contextlib
import errno
import json
import os
import resource
import signal
import stat
import subprocess
import sys
import weakref
import zlib
from typing import NamedTuple

from mpitrain import errors
from mpitrain.checkpoint.format.dtypes import DTYPES
from mpitrain.checkpoint.format.layout import LARGEST_TEXT, block_count
from mpitrain.checkpoint.reading.read_errors import error_number, reading, unreadable
from mpitrain.checkpoint.storage import files
from mpitrain.checkpoint.writing.interpreter import command, stop_signals_blocked
from mpitrain.checkpoint.writing.sharded import shard_name
from mpitrain.config import child_environment
from mpitrain.errors import Damaged
from mpitrain.utils import cpu_share, run_clock

SECONDS = 120            # of CPU time until a listing is given up
WALL_SECONDS = 600       # the same, waiting for the file system included
MEMORY = 4 << 30         # bytes of memory it may take
LARGEST_BLOCK = 1 << 26  # bytes of one block
MOST_SHARDS = 1 << 20
STARTED = "listing"      # what the process says on stderr when its imports have succeeded
CRASHES = {signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGFPE, signal.SIGILL}


class Stored(NamedTuple):
    """One dataset of a checkpoint."""

    path: str
    dtype: str
    shape: tuple
    nbytes: int
    row_nbytes: int
    first_block: int
    pieces: tuple      # of (lo, hi, number of the file, offset), in order, without gaps


class Index(NamedTuple):
    """A checkpoint, listed."""

    path: str          # of the file or directory
    files: tuple       # where its bytes are
    step: int
    world_size: int
    format_version: int
    block: int         # bytes of a block
    datasets: dict     # path -> Stored
    sums: tuple        # (file, offset, count) of /integrity/crc32

    @property
    def name(self):
        """The name in the directory."""
        return os.path.basename(self.path)


def open_index(path, lister=None):
    """Return the Index of the checkpoint at `path`, its seal checked but none of its blocks.

    lister: a Lister that was started already. Raises Damaged, Unreadable, or Mismatch for a newer
    format.
    """
    head, name = _head(path), os.path.basename(path)
    with reading(name, listed=False):
        if not stat.S_ISREG(os.stat(head).st_mode):
            raise Damaged(f"{name}: {head!r} is not a regular file")
        listing = (lister or Lister())(head, name)
        try:
            holders = _files(path, head, listing)
            sizes = [os.path.getsize(holder) for holder in holders]
            datasets = _datasets(listing, sizes)
            _check_seal(head, listing)
        except Damaged as error:
            raise Damaged(f"{name}: {error}") from error
    return Index(path, tuple(holders), listing["step"], listing["world_size"],
                 listing["format_version"], listing["block_bytes"], datasets,
                 (head, *listing["sums"]))


def _head(path):
    """Return the file of a checkpoint that lists the rest."""
    return os.path.join(path, "index.h5") if os.path.isdir(path) else path


def _files(path, head, listing):
    """Return the files that hold the bytes of the datasets."""
    shards, block = listing["shards"], listing["block_bytes"]
    if not 0 < block <= LARGEST_BLOCK:
        raise Damaged(f"it has blocks of {block} bytes")
    if bool(shards) != (head != path) or not 0 <= shards <= MOST_SHARDS:
        raise Damaged(f"its index lists {shards} shards")
    return [os.path.join(path, shard_name(rank)) for rank in range(shards)] or [path]


def _datasets(listing, sizes):
    """Return path -> Stored, once the listing can be true of files of these sizes."""
    pieces = [[] for _ in listing["tensors"]]
    for number, *piece in listing["pieces"]:
        if not 0 <= number < len(pieces):
            raise Damaged(f"its table of pieces refers to dataset {number} of {len(pieces)}")
        pieces[number].append(tuple(piece))
    datasets = {}
    for row, found in zip(listing["tensors"], pieces, strict=True):
        stored = _checked(row, sorted(found), sizes)
        last = stored.first_block + block_count(stored.nbytes, stored.row_nbytes,
                                                listing["block_bytes"])
        if last > listing["sums"][1]:
            raise Damaged(f"{stored.path} has blocks without a checksum")
        datasets[stored.path] = stored
    if sum(stored.nbytes for stored in datasets.values()) > sum(sizes):
        raise Damaged("its datasets overlap")
    return datasets


def _checked(row, pieces, sizes):
    """Return one row of the listing as Stored, if it can be true."""
    path, dtype, text, nbytes, row_nbytes, first_block = row
    shape = tuple(int(extent) for extent in text.split(",") if extent.isdigit())
    if dtype == "text":
        if shape or nbytes > LARGEST_TEXT:
            raise Damaged(f"{path} is not a single string of at most {LARGEST_TEXT} bytes")
    elif dtype not in DTYPES or ",".join(map(str, shape)) != text:
        raise Damaged(f"{path} has the unknown dtype {dtype!r} or shape {text!r}")
    else:
        count = DTYPES[dtype][0]
        for extent in shape:
            count *= extent
        if count != nbytes:
            raise Damaged(f"{path} needs {count} bytes as {dtype} of shape {shape}, but the file "
                          f"lists {nbytes}; the file is damaged, so use another checkpoint")
    if nbytes and (not 0 < row_nbytes <= nbytes or nbytes % row_nbytes):
        raise Damaged(f"{path} has {nbytes} bytes in rows of {row_nbytes}")
    at = 0
    for lo, hi, file, offset in pieces:
        if not (lo == at <= hi and 0 <= file < len(sizes) and offset >= 0
                and offset + hi - lo <= sizes[file]):
            raise Damaged(f"bytes {lo} to {hi} of {path} are not where its table says")
        at = hi
    if at != nbytes:
        raise Damaged(f"bytes {at} to {nbytes} of {path} are missing")
    return Stored(path, dtype, shape, nbytes, row_nbytes, first_block, tuple(pieces))


def _check_seal(path, listing):
    """Compare the seal with what it is the checksum of."""
    size = os.path.getsize(path)
    sums_at, count = listing["sums"]
    ranges = [*listing["sealed"], [sums_at, 4 * count]]
    if any(offset < 0 or nbytes < 0 or offset + nbytes > size for offset, nbytes in ranges):
        raise Damaged("its checksums do not fit in it")
    descriptor = os.open(path, os.O_RDONLY)
    try:
        found = 0
        for offset, nbytes in ranges:
            data = bytearray(nbytes)
            files.read_at(descriptor, data, offset)
            found = zlib.crc32(data, found)
        seal = bytearray(4)
        files.read_at(descriptor, seal, listing["seal"])
    finally:
        os.close(descriptor)
    if found != int.from_bytes(seal, "little"):
        raise Damaged("the seal over its checksums does not match: the save did not finish, or the "
                      "file was changed afterwards")


class Lister:
    """Starts the process that lists a file; it may begin before the file is asked for.

    Each lists one file and ends: what one file did to it is over with that file.
    """

    def __init__(self):
        self._process = self._begun = None

    def start(self, path):
        """List the checkpoint at `path` while this process does something else."""
        head = _head(path)
        with contextlib.suppress(OSError):  # raised on all ranks when the listing is needed
            self._start(head, _state(head))

    def __call__(self, path, name):
        """Return hdf5.index(path), computed in the process."""
        if self._process is None or self._begun != (path, _state(path)):
            self._start(path)
        process, self._process = self._process, None
        try:
            out, err = _communicate(process)
        except subprocess.TimeoutExpired as error:
            process.kill()
            process.communicate()
            raise unreadable(name, f"listing it took more than {WALL_SECONDS} s",
                             "check the file system") from error
        try:
            reply = json.loads(out)
        except ValueError as error:
            raise _failure(name, process.returncode, err.decode(errors="replace")) from error
        if "errno" in reply:
            raise OSError(reply["errno"], os.strerror(reply["errno"]))
        if "error" in reply:
            raise getattr(errors, reply["error"])(f"{name}: {reply['text']}")
        return reply

    def _start(self, path, state=None):
        code = (f"from {__name__} import main; main(sys.argv[1], {SECONDS}); "
                "sys.stdout.flush(); import os; os._exit(0)")  # nothing to tidy up: 50 ms
        if self._process is not None:
            _ended(self._process)
        self._begun = path, state
        one = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
        with stop_signals_blocked(), cpu_share.all_cores():
            self._process = subprocess.Popen(  # threads' stacks would count against MEMORY
                command(code, path), env=child_environment(**one), stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE, stderr=subprocess.PIPE)
            weakref.finalize(self, _ended, self._process)


def _communicate(process):
    """Return the output of `process`, or raise TimeoutExpired after WALL_SECONDS."""
    deadline = run_clock.now() + WALL_SECONDS
    while run_clock.now() < deadline:
        with contextlib.suppress(subprocess.TimeoutExpired):
            return process.communicate(timeout=1)
    raise subprocess.TimeoutExpired(process.args, WALL_SECONDS)


def _failure(name, code, stderr):
    """Return the error for a listing process that ended without a reply."""
    lines = stderr.strip().splitlines()
    last = next((line for line in reversed(lines) if line != STARTED), "no message")
    cause = f"the process that listed it ended with {code}: {last}"
    if STARTED in lines:
        if -code == signal.SIGXCPU and _capped(resource.RLIMIT_CPU, SECONDS) == SECONDS:
            return Damaged(f"{name}: listing it took more than {SECONDS} s")
        memory = min(_capped(limit, MEMORY) for limit in (resource.RLIMIT_DATA, resource.RLIMIT_AS))
        if (code > 0 or -code in CRASHES) and memory == MEMORY:
            return Damaged(f"{name}: {cause}")
    return unreadable(name, cause, "check `ulimit -a`, the job's memory and `mpitrain doctor`")


def _capped(limit, wanted):
    """Return `wanted`, or this process's resource limit if that is lower."""
    soft = resource.getrlimit(limit)[0]
    return wanted if soft == resource.RLIM_INFINITY else min(wanted, soft)


def _state(path):
    """Return what changes whenever the file at `path` does; None if there is none."""
    try:
        state = os.stat(path)
    except OSError:
        return None
    return state.st_ino, state.st_size, state.st_mtime_ns, state.st_ctime_ns


def _ended(process):
    """End a process that was started and not used."""
    if process.returncode is None:
        process.kill()
        process.communicate()


def main(path, seconds=SECONDS):
    """List the file at `path`: what the process of Lister runs."""
    for limit, wanted in ((resource.RLIMIT_DATA, MEMORY), (resource.RLIMIT_CPU, seconds),
                          (resource.RLIMIT_CORE, 0)):
        resource.setrlimit(limit, (_capped(limit, wanted), resource.getrlimit(limit)[1]))
    from mpitrain.checkpoint.format import hdf5

    print(STARTED, file=sys.stderr, flush=True)
    try:
        reply = hdf5.index(path)
    except errors.CheckpointError as error:
        reply = {"error": type(error).__name__, "text": str(error)}
    except Exception as error:
        if error_number(error) in (None, errno.ENOMEM):  # the file may be the cause: see _failure
            raise
        reply = {"errno": error_number(error)}
    json.dump(reply, sys.stdout)
