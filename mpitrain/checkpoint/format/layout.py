"""The format of a checkpoint file, in prose; then who writes which bytes of it. No I/O here.

**One file.** `step-00001200.h5` is one ordinary HDF5 file: format bounds v110, no chunks, filters,
links to other files, virtual datasets, variable-length data or references, no object times. Stock
h5ls and h5dump read it. Integers and floats are little-endian.

    /                       attributes: format, format_version, min_reader, step, world_size,
                            block_bytes
    /documents/<part>       text: what is not a tensor, as JSON; parts: model, optimizer, scheduler,
                            scaler, data, state, extra, communication, owners, typed, scalars,
                            wrappers, quantized, settings, provenance
    /model/<name>           a parameter or buffer, under its name in the model's state_dict, without
                            what a wrapper put before it ("module.", "_orig_mod."); of a DTensor the
                            whole tensor, without mesh or placements
    /optimizer/<name>/<slot>    optimizer state by parameter name: the whole tensor, never a shard
    <path>/<inner>          the inner tensors of a quantized tensor, such as codes and scales
    /quantized/<path>       uint8 (shards, n): a DTensor with a quantized shard, instead of <path>.
                            Row s is {"box": [start, extent], "shard": shard s}, laid out as in
                            /per_rank. The document `quantized` has [dtype, shape] by <path>
    /scheduler /scaler /data /state /extra      tensors found in rank 0's, by their keys
    /per_rank/data, /per_rank/state/<name>      uint8 (world_size, n), only where ranks differ. Row
                            r is rank r's state: the length of a JSON text (8 bytes); that text,
                            {"tree": a document, "tensors": [[path, dtype, shape], ...]}; the
                            logical bytes of these tensors; zeros
    /per_rank/buffers       likewise: by name, the model's buffers and extra state that differ
    /per_rank/tensors/<path>    (world_size, *shape): a parameter or optimizer state that differs
                            between ranks; <path> itself holds rank 0's
    /rng/<stream>           uint8 (world_size, n): row r is the state of rank r's generator:
                            torch_cpu, torch_cuda or torch_xpu, numpy, python, and the program's
    /communication/<name>   (world_size, n): row r is what rank r keeps back of its gradients, such
                            as the residual of error feedback of a bucket, in the dtype it has there
    /communication/method/...   state of the compressor and synchronizer, by parameter and in its
                            shape; only what the document lists under "rows" is per rank
    /integrity/tensors      table of all datasets outside /integrity: path, dtype, shape (as text,
                            "40,30"), nbytes, row_nbytes, first_block
    /integrity/crc32        uint32 per block
    /integrity/seal         uint32: CRC32 of the bytes of `tensors` (then `pieces`), then `crc32`

**One directory.** With mode="sharded" `step-00001200.h5` is a directory. Each rank writes a file of
its own, shard-0003.h5, with what it holds: whole datasets under their paths, and runs of elements
of the others as path[lo:hi]. index.h5 has the attributes, `shards` being their number, and
/integrity, where one more table says where everything is:

    /integrity/pieces       dataset (row of tensors), lo, hi (its logical bytes), shard, offset

In a file of mode="shared" the attribute `shards` is 0.

**Names.** A component of a path is the key's text with %, / and a lone or leading dot written as
%XX, as in a URL.

**Datasets** are contiguous and allocated when they are created, so that each is one run of bytes in
the file at an offset known before any of it is written: its *logical bytes*, the elements in row
order. Attribute `dtype` holds torch's name of the element type. float16, bfloat16 and the float8
types are HDF5 float types with the right fields and bias; bool is an enumeration of int8, complex a
compound (r, i), as h5py has them. Text is one string of fixed length.

**Documents** are ASCII JSON, which a snapshot pads with spaces.
An object with a single key that begins with "$" stands for what JSON
lacks: {"$tensor": path}, {"$array": path} (numpy), {"$tuple": [...]}, {"$dict": [[key, value],
...]} where a key is no string, {"$counter": ...} likewise, {"$bytes": base64}, {"$float": "nan"},
{"$dtype": "float32"}; a dictionary that could be mistaken for one of these is written as "$dict".
Two keys may name one path: they are one tensor (tied weights). Typed values are {"$parameter":
[path, requires_grad]} and {"$typed": {"base", "class", "value", ...}}, see `classes`. A NumPy
scalar, or a list of one type of them, is tagged with kind and size: {"$f4": 0.5}, {"$i8": [1, 2]}.
A quantized tensor is {"$wrapper": {"class", "dtype", "shape", "stride", "inner", "context"}}, see
`wrappers`; "context" is left out if it is not plain data.
A function or class in a module's state dict is the text "mpitrain: not saved: NAME".

The document `owners` has "classes" and "layouts" of optimizers and schedulers, "modules", the
metadata of the model's state dict, "wrapper", the buffers of a wrapper around the model, the
Sampler's "global_batch", and "trained", the paths below which NaN means divergence. Each may be
missing, and so may the document `settings`; see `hyperparameters`.

The document `communication` is {"plan": ..., "rows": {name: path}}. The plan of a
DistributedOptimizer: the schedule; the algorithm asked for; the buckets in the order in which they
leave, each with its parameters, their places in the order in which gradients become ready, its
bytes with padding, and the algorithm of each collective. It was that of the ranks that saved;
where ranks, nodes, options and parameters are the same, a run that continues begins with it. A list
of optimizers is stored as one, of a class such as "Muon + AdamW", with plans by position in it.

**Blocks.** The logical bytes of every dataset are cut into blocks of block_bytes, the last one
shorter; the rows of a per-rank dataset (/rng, "rows") are cut each for itself (row_nbytes;
elsewhere the whole dataset is one row). Block k of row i of a dataset is number first_block + i *
blocks per row + k of /integrity/crc32. Blocks depend on tensors, not on the number of ranks, and no
block is written by two ranks. HDF5 itself checks the rest: in the v110 format headers, groups and
attributes carry checksums of their own. So each bit is covered, or never read (alignment gaps).

**Writing** (shared; sharded alike, with a directory). Rank 0 creates the file under a temporary
name with all datasets, closes it and tells the others the offsets; each rank writes its blocks with
pwrite, and fsyncs. When all have, rank 0 writes crc32 and seal, fsyncs, renames the file to its
final name, and fsyncs the directory. A file whose seal or any block does not agree is damaged,
whatever else may be right about it.

Blocks do not end at page boundaries, and an NFS client writes whole pages back. So unless the file
system is coherent, every file has one writer: rank 0 writes all blocks of a shared file.

**Versions.** A reader refuses a file whose min_reader is above its own VERSION and ignores groups
and documents it does not know. Version 1 is the first; version 2 has `communication`, which readers
of version 1 do not miss. Version 3 has typed values and then the document `typed`, version 4 the
tags of NumPy scalars and then `scalars`, version 5 quantized tensors and then `wrappers` or
`quantized`; a file with none of them is written as version 2.

**The directory** holds, besides: `latest`, the name of the newest file, a hint for people which the
loader does not trust; `history.jsonl`, see `storage.history`;
`step-00001200.pin` beside a file that pruning must not remove; `.tmp-*`, saves under way or dead;
`step-00001200.abandoned` beside a file after which the run has gone back to a lower step;
`snapshots.json`, which says what node-local snapshots belong to the run, see `snapshots`; and the
subfolders of `storage.aside`, from which nothing is loaded or pruned.
"""

import re
from typing import NamedTuple

SHARED_RUN = "shared-run.json"  # marks a directory whose checkpoints belong to a SharedRun
RUN_RECORD = "shared_run"       # the key in their `extra`
SNAPSHOTS = "snapshots.json"
FORMAT = "mpitrain-checkpoint"
VERSION = 5          # the newest format_version; raised when a reader needs to know
MIN_READER = 1       # the oldest VERSION that reads a file without typed values
# Documents that mark a file: the version that it then needs, and the tags that need it.
MARKERS = {"typed": (3, rb'{"\$(typed|parameter)":'), "scalars": (4, rb'{"\$[biuf]\d":'),
           "wrappers": (5, rb'{"\$wrapper":'), "quantized": (5, None)}
QUANTIZED = "/quantized"  # before the path of a DTensor with quantized shards
BLOCK = 1 << 20      # bytes of a block, as written: small enough to spread and to stay in cache
SPAN_BLOCKS = 8      # blocks of a DTensor that a rank assembles at a time
PIECE_BLOCKS = 4     # likewise of a TensorPiece's tensor, where one rank may send to its whole node
LARGEST_TEXT = 1 << 26  # bytes of one document: as Python objects they take many times as much
MOST_DATASETS = 1 << 20
ALIGNMENT = 4096     # of the datasets of ALIGN_FROM bytes and more
ALIGN_FROM = 1 << 16
PARTS = ("model", "optimizer", "scheduler", "scaler", "data", "state", "extra", "rng",
         "communication", "per_rank", "provenance")
ARGUMENTS = ("model", "optimizer", "scheduler", "scaler", "data", "extra")  # of a save, but `state`
PER_RANK_TENSORS = "/per_rank/tensors"

_NAME = re.compile(r"step-(\d{8,18})\.h5")


def file_name(step):
    """Return the name of the checkpoint of `step`."""
    return f"step-{step:08d}.h5"


def step_of(name):
    """Return the step in a checkpoint's file name, None if `name` is not one."""
    match = _NAME.fullmatch(name)
    return int(match[1]) if match else None


def part_labels(arguments, state):
    """Return how messages and the history name these ARGUMENTS, and these keys of `state`."""
    return [*arguments, *(f"state[{name!r}]" for name in state)]


def quoted(key):
    """Return `key` as one component of a path."""
    text = str(key).replace("%", "%25").replace("/", "%2F").replace("\0", "%00")
    return "%2E" + text[1:] if text.startswith(".") else text or "%"


def unquoted(component):
    """Return the key whose component that is, as text."""
    return re.sub("%(00|25|2E|2F)", lambda code: chr(int(code[1], 16)), component)


class Entry(NamedTuple):
    """One dataset to be: where, what, and who holds it."""

    path: str
    dtype: str             # torch's name, or "text"
    shape: tuple
    itemsize: int
    held: str = "all"      # all: every rank holds it; rows: rank r holds row r; root: rank 0 does;
    #                        shards: it is a DTensor; pieces: each node's ranks divide it

    @property
    def nbytes(self):
        """Logical bytes."""
        count = self.itemsize
        for extent in self.shape:
            count *= extent
        return count

    @property
    def row_nbytes(self):
        """Bytes that are cut into blocks as one run."""
        return self.nbytes // self.shape[0] if self.held == "rows" else self.nbytes


class Span(NamedTuple):
    """Bytes lo..hi of entry number `entry`, whole blocks of one row."""

    entry: int
    lo: int
    hi: int


def block_count(nbytes, row_nbytes, block):
    """Return the number of blocks of a dataset."""
    return nbytes // row_nbytes * -(-row_nbytes // block) if nbytes else 0


def first_blocks(entries, block):
    """Return the number of the first block of each entry, and the number of all blocks."""
    numbers = [0]
    for entry in entries:
        numbers.append(numbers[-1] + block_count(entry.nbytes, entry.row_nbytes, block))
    return numbers[:-1], numbers[-1]


def block_of(first_block, row_nbytes, start, block):
    """Return the number of the block that begins at byte `start` of a dataset."""
    row, within = divmod(start, row_nbytes)
    return first_block + row * -(-row_nbytes // block) + within // block


def spans(entries, size, block):
    """Return the Spans of each rank: its rows, its share of what all hold, on rank 0 its own.

    Replicated bytes are spread evenly: with the entries joined end to end, rank r has the blocks
    that begin in the r-th of `size` equal parts. Every block is in exactly one rank's Spans.

    A DTensor with a block for each rank is divided by itself, so that under FSDP2 a rank writes
    mostly its own shard. Smaller ones are spread with the replicated bytes. The same holds for a
    tensor in pieces.
    """
    every = [[] for _ in range(size)]
    gathered = {"shards": SPAN_BLOCKS * block, "pieces": PIECE_BLOCKS * block}  # the longest Span
    pooled = [entry.held == "all" or (entry.held in gathered and entry.nbytes < size * block)
              for entry in entries]
    total = sum(entry.nbytes for entry, joined in zip(entries, pooled, strict=True) if joined)
    at = 0
    for number, entry in enumerate(entries):
        lo, nbytes = 0, entry.nbytes
        if entry.held == "rows" and nbytes:
            for rank in range(size):
                every[rank].append(Span(number, rank * entry.row_nbytes,
                                        (rank + 1) * entry.row_nbytes))
        elif entry.held == "root" and nbytes:
            every[0].append(Span(number, 0, nbytes))
        else:
            base, whole = (at, total) if pooled[number] else (0, nbytes)
            longest = gathered.get(entry.held, nbytes)
            while lo < nbytes:
                rank = ((base + lo + 1) * size - 1) // whole  # whole*rank//size <= base + lo
                end = whole * (rank + 1) // size - base
                hi = min(nbytes, lo + longest, -(-end // block) * block)
                every[rank].append(Span(number, lo, hi))
                lo = hi
            at += nbytes if pooled[number] else 0
    return every
