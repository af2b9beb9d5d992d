"""Write a checkpoint anew: for other ranks, in the other mode, for other programs."""

import json
import os
from collections import OrderedDict

from mpitrain.checkpoint.contents import communication, names, per_rank, rng
from mpitrain.checkpoint.contents.streams import of_new_rank
from mpitrain.checkpoint.format import wrappers
from mpitrain.checkpoint.format.dtypes import DTYPES
from mpitrain.checkpoint.format.layout import BLOCK, QUANTIZED, Entry, file_name, unquoted
from mpitrain.checkpoint.format.rawbytes import bytes_of
from mpitrain.checkpoint.format.tree import decode
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.reading.verify import read_back
from mpitrain.checkpoint.save import MODES
from mpitrain.checkpoint.storage import files
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.checkpoint.writing.job import Job
from mpitrain.errors import Damaged, UsageError
from mpitrain.utils import torch_compat

SAFETENSORS = {"float64": "F64", "float32": "F32", "float16": "F16", "bfloat16": "BF16",
               "float8_e4m3fn": "F8_E4M3", "float8_e5m2": "F8_E5M2", "int64": "I64",
               "int32": "I32", "int16": "I16", "int8": "I8", "uint64": "U64", "uint32": "U32",
               "uint16": "U16", "uint8": "U8", "bool": "BOOL", "complex64": "C64"}


def to_safetensors(index, out, tied_once=False, rank=None):
    """Write the model's tensors as a safetensors file; return how many.

    tied_once: write a tied tensor only under its first name. The metadata maps the others to that
    name, as `safetensors.torch.save_model` does. rank: see `_of_rank`.
    """
    header, at = {"__metadata__": {"format": "pt", "step": str(index.step)}}, 0
    index, buffers = _of_rank(index, rank)
    with Reader(index) as reader:
        model, first_names = {}, {}
        for name, stored in _model(reader).items():
            if tied_once and first_names.setdefault(stored.path, name) != name:
                header["__metadata__"].setdefault(name, first_names[stored.path])
                continue
            if name in buffers:  # its shape may be this rank's own
                shape, nbytes = tuple(buffers[name].shape), buffers[name].nbytes
                stored = stored._replace(shape=shape, nbytes=nbytes)
            model[name] = stored
            if stored.dtype not in SAFETENSORS:
                raise UsageError(f"{name!r} has dtype {stored.dtype}, which safetensors does not "
                                 "support; export with --torch")
            header[name] = {"dtype": SAFETENSORS[stored.dtype], "shape": list(stored.shape),
                            "data_offsets": [at, at + stored.nbytes]}
            at += stored.nbytes
        text = json.dumps(header).encode()
        text += b" " * (-len(text) % 8)  # so that tensors are aligned
        with open(out, "wb") as file:
            file.write(len(text).to_bytes(8, "little") + text)
            for name, stored in model.items():
                if name in buffers and stored.nbytes:
                    file.write(bytes_of(buffers[name], 0, stored.nbytes))
                    continue
                buffer = bytearray(stored.nbytes)
                reader.read(stored, buffer)
                file.write(buffer)
    return len(model)


def to_torch(index, out, rank=None):
    """Write the model's state_dict with torch.save; return how many tensors."""
    import torch

    index, buffers = _of_rank(index, rank)
    with Reader(index) as reader:
        state = decode(_model_document(reader), reader.tensor)
        state.update(buffers)
        if versions := (reader.tree("owners") or {}).get("modules"):
            state = OrderedDict(state)
            torch_compat.set_module_metadata(state, {
                names.clean(f"{name}.")[:-1]: item for name, item in versions.items()})
    with open(out, "wb") as file:
        try:
            torch.save(state, file)
        except RuntimeError as error:  # torch fails again as it ends the archive
            raise error.__context__ or error from None
    return len(state)


def _of_rank(index, rank):
    """Return an Index with the parameters of `rank`, and by name the buffers that are its own.

    Without a rank, the ranks must have the same parameters, and the buffers are rank 0's.
    """
    last = index.world_size - 1
    with Reader(index) as reader:
        if rank is None:
            paths = [x for x in per_rank.differing_tensors(index) if x.startswith("/model/")]
            if paths and not per_rank.differ_by_rounding(reader):
                raise UsageError(f"the ranks that saved {index.name} differ in {len(paths)} "
                                 f"parameters, such as {paths[0]}, and an export holds those of "
                                 f"one: choose it with --rank, from 0 to {last}")
            return index, {}
        if not 0 <= rank <= last:
            raise UsageError(f"--rank {rank}: {index.name} has the ranks 0 to {last}")
        has_buffers = rank and per_rank.BUFFERS in index.datasets
        buffers = per_rank.read(reader, per_rank.BUFFERS, rank) if has_buffers else {}
    return per_rank.own_view(index, rank), buffers


def _model(reader):
    """Return name -> Stored of the model's tensors; tied ones appear under each name."""
    document = _model_document(reader)
    try:
        return {name: reader.stored(value["$tensor"]) for name, value in document.items()
                if isinstance(value, dict) and "$tensor" in value}
    except (TypeError, AttributeError) as error:
        raise Damaged(f"{reader.index.name}: its model document is not a list of "
                      "tensors") from error


def _model_document(reader):
    """Return the model's document, with each quantized tensor replaced by its inner tensors."""
    document = reader.document("model")
    if document is None:
        raise UsageError(f"{reader.index.name} was saved without model=")
    if any(path.startswith(QUANTIZED + "/model/") for path in reader.index.datasets):
        raise UsageError(f"{reader.index.name} holds quantized shards, which only their library "
                         "can join: load it in the program, and export there")
    if not (isinstance(document, dict) and any(map(wrappers.is_saved, document.values()))):
        return document
    plain = {}
    for name, value in document.items():
        if wrappers.is_saved(value):
            plain |= {key: {"$tensor": x} for key, x in wrappers.paths_of(value, name).items()}
        else:
            plain[name] = value
    return plain


def rewrite(index, out, size, mode):
    """Write what `index` holds as `size` ranks would have saved it; return the path.

    The generators of ranks that were not there are seeded as on loading.
    """
    if size != index.world_size:  # all ranks get rank 0's buffers, as in a load
        index = index._replace(datasets={path: stored for path, stored in index.datasets.items()
                                         if path != per_rank.BUFFERS})
    own = [path for path in index.datasets if path.startswith(per_rank.FOLDER)]
    if own and size != index.world_size:
        raise UsageError(f"{own[0]} holds a state for each of {index.world_size} ranks, which "
                         f"cannot be divided among {size}; load it in the program instead")
    directory = Directory(out)
    os.unlink(directory.file(directory.prepare()))
    in_rows = {*_per_rank_paths(index), *own}
    entries = sorted((_entry(stored, stored.path in in_rows, size) for stored in
                      index.datasets.values()), key=lambda entry: entry.held == "root")
    job = Job(directory.path, directory.temporary(index.step), file_name(index.step), mode,
              index.step, 0, size, BLOCK, tuple(entries))
    form = MODES[mode]
    try:
        with Reader(index) as reader:
            told, rest = form.prepare(job)
            reports = []
            for rank in range(size):
                task = job._replace(rank=rank)
                spans = task.spans()
                reports.append(form.write(task, told, lambda which, task=task, spans=spans: _bytes(
                    reader, task, spans[which])))
        form.commit(job, rest, reports, read_back)
    except BaseException:
        files.clean_up(job.path)
        raise
    return job.final


def _per_rank_paths(index):
    """Return the paths of the datasets that have one row for each rank."""
    with Reader(index) as reader:
        document = reader.document("communication") or {"rows": {}}
    return {*document["rows"].values(),
            *(path for path in index.datasets if path.startswith("/rng/"))}


def _entry(stored, in_rows, size):
    """Return the dataset as `size` ranks write it."""
    if in_rows:
        return Entry(stored.path, stored.dtype, (size, *stored.shape[1:]), DTYPES[stored.dtype][0],
                     "rows")
    if stored.dtype == "text":
        return Entry(stored.path, "text", (), stored.nbytes, "root")
    return Entry(stored.path, stored.dtype, stored.shape, DTYPES[stored.dtype][0])


def _bytes(reader, job, span):
    """Return the bytes of a Span, from the file or, where the ranks are others, made."""
    entry = job.entries[span.entry]
    stored = reader.stored(entry.path)
    if entry.held == "rows" and entry.path.startswith(communication.FOLDER):
        return bytes_of(communication.row_of(reader, stored, job.rank, job.size), 0,
                        entry.row_nbytes)
    if entry.held == "rows" and job.rank >= reader.index.world_size:
        return memoryview(_generators(reader, job.rank)[entry.path])
    buffer = bytearray(span.hi - span.lo)
    reader.read(stored, buffer, span.lo)
    return memoryview(buffer)


def _generators(reader, rank):
    """Return path -> state of the generators that a rank gets which was not there."""
    streams = {path.removeprefix("/rng/"): reader.row(path, rank % reader.index.world_size)
               for path in reader.index.datasets if path.startswith("/rng/")}
    mine = rng.capture()
    seed = rng.seed_new_rank(rank, streams)
    built_in = rng.NAMES + rng.GPU_NAMES
    new = {name: state if name in built_in else of_new_rank(unquoted(name), state, seed)
           for name, state in streams.items()} | rng.capture()
    rng.restore(mine)
    return {f"/rng/{name}": state for name, state in new.items()}
