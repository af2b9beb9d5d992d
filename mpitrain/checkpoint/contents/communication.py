"""Saves and loads the `CommunicationState` of an optimizer.

The method's state is in its "plan". Its "rows", which no built-in method has, become datasets of
shape (world, n). On another number of ranks every rank gets the mean of the rows.
"""

import torch

from mpitrain.checkpoint.contents import divided
from mpitrain.checkpoint.format.layout import quoted
from mpitrain.checkpoint.format.rawbytes import empty
from mpitrain.checkpoint.format.tree import decode
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.errors import Mismatch
from mpitrain.utils.checkpointable import checkpointable, traits_of
from mpitrain.utils.refusals import refuse

FOLDER = "/communication/"


def path_of(name):
    """Return where the rows called `name` are."""
    return FOLDER + quoted(name)


def check(reader, optimizer):
    """Raise Mismatch if `optimizer` cannot take what the file holds; change nothing."""
    if not traits_of(optimizer).communicates:
        document = reader.document("communication")
        rows = list(document["rows"]) if isinstance(document, dict) else []
        if lost := rows[:1] or _kept(reader, document):
            refuse("dropped_state", f"it holds compressor or synchronizer state ({lost[0]}), which "
                   "this optimizer cannot load: pass a DistributedOptimizer with the compressor "
                   "and synchronizer of the saved run", Mismatch)


def restore(comm, reader, optimizer):
    """Give `optimizer` what it held on this rank, if the file has it and the optimizer takes it."""
    document = reader.document("communication")
    if document is None or not traits_of(optimizer).communicates:
        return
    plan = divided.read_plan(reader, optimizer, document["plan"])
    rows = {name: row_of(reader, reader.stored(path), comm.rank, comm.size)
            for name, path in document["rows"].items()}
    dropped = checkpointable(optimizer).load_communication_state({"plan": plan, "rows": rows})
    if dropped and comm.rank == 0:
        LOG.info("%s holds state that this run does not use, so it is dropped: %s",
                 reader.index.name, "; ".join(dropped))


def _kept(reader, document):
    """Return what a DistributedOptimizer kept by parameter, where it is not zero."""
    found = decode(document["plan"], lambda path: path) if document else None
    for name in ("method", "kept"):  # other optimizers have plans of their own
        found = found.get(name) if isinstance(found, dict) else None
    return [what for what, paths in (found or {}).items()
            if any(name != ":turn" and reader.tensor(path).any() for name, path in paths.items())]


def row_of(reader, stored, rank, size):
    """Return what `rank` of `size` gets of a dataset: its row, or the mean of all. 1-d tensor."""
    saved = reader.index.world_size
    if size == saved:
        return _row(reader, stored, rank)
    total = torch.zeros(stored.shape[1:], dtype=torch.float64, device="cpu")
    for row in range(saved):
        total += _row(reader, stored, row)
    return (total / saved).to(getattr(torch, stored.dtype))


def _row(reader, stored, row):
    data = bytearray(reader.row(stored.path, row))
    return (torch.frombuffer(data, dtype=getattr(torch, stored.dtype)) if data
            else empty(stored.dtype, stored.shape[1:]))
