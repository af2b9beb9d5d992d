"""Save from all ranks at once: collect, agree, write, name. Collective; see `background` for not
waiting.

Phases, each ended by an agreement of all ranks: collect what there is to save; rank 0 prepares
under a temporary name; every rank writes its blocks and fsyncs; rank 0 commits. A failure anywhere
is every rank's SaveFailed, the temporary files are removed, and older checkpoints were never
touched. Of the time 95 % is writing: agreements, fsyncs and checksums are not worth sparing.
"""

import hashlib
import json
import os

from mpitrain.checkpoint.agree import on_all, on_root
from mpitrain.checkpoint.contents import differing, per_rank, quantized_shards
from mpitrain.checkpoint.contents.state import collect
from mpitrain.checkpoint.format.layout import BLOCK, SHARED_RUN, file_name, first_blocks
from mpitrain.checkpoint.format.rawbytes import bytes_of
from mpitrain.checkpoint.storage import fence, files
from mpitrain.checkpoint.writing import collective, sharded, shared
from mpitrain.checkpoint.writing.gather import Gather
from mpitrain.checkpoint.writing.job import Job
from mpitrain.errors import Disagreement, SaveFailed
from mpitrain.utils.optimizer_list import SAVE_PER_RANK

MODES = {"shared": shared, "sharded": sharded, "collective": collective}


def save(comm, directory, mode, step, parts, single_writer=False, check=None):
    """Save `parts` as the checkpoint of `step`; return its name. check: see `job.publish`."""
    task, state = begin(comm, directory, mode, step, parts, single_writer=single_writer)
    form = shared if single_writer else MODES[mode]
    gather, kept = Gather(comm, task, state.sources), []
    if not gather.is_thread_safe:
        task = task._replace(threads=1)

    def write():
        with gather.sources(sources(task, state)) as source_of:
            return form.write(task, told, lambda which: bytes_of(*source_of(which)), comm)

    try:
        with fence.explain_errors(f"save {task.name}"):
            told = on_root(comm, lambda: _prepare(form, task, kept), SaveFailed)
            reports = on_all(comm, write, SaveFailed)
            on_root(comm, lambda: form.commit(task, kept[0], reports, check), SaveFailed)
    except BaseException:
        if comm.rank == 0:
            files.clean_up(task.path)
        raise
    return task.name


def begin(comm, directory, mode, step, parts, start=lambda: None, single_writer=False):
    """Return this rank's Job and State, once all ranks agree on them and there is space for them.

    start(): sees to it that the process that will write, if not this one, is there; its id.
    """
    state, owner = agreed_state(comm, step, parts, start)
    if single_writer:
        _gather_rows(comm, state)
    temporary = on_root(comm, lambda: _name(directory, state, step, owner), SaveFailed)
    return Job(directory.path, temporary, file_name(step), mode, step, comm.rank, comm.size, BLOCK,
               tuple(state.entries), single_writer, trained=state.trained, nan=state.nan), state


def sources(task, state):
    """Return the function of k that gives what holds this rank's Span k: (tensor, lo, hi)."""
    spans = task.spans()

    def source_of(which):
        number, lo, hi = spans[which]
        entry, source = task.entries[number], state.sources[number]
        if entry.held != "rows":
            return source, lo, hi
        return source[lo // entry.row_nbytes] if task.single_writer else source, 0, hi - lo

    return source_of


def _gather_rows(comm, state):
    """On rank 0, replace the source of each per-rank dataset by the rows of all. Collective."""
    for number, entry in enumerate(state.entries):
        if entry.held == "rows" and entry.nbytes:
            row = bytes_of(state.sources[number], 0, entry.row_nbytes)
            rows = comm.all_gather_object(bytes(row))
            if comm.rank == 0:
                state.sources[number] = rows


def _prepare(form, task, kept):
    told, rest = form.prepare(task)
    kept.append(rest)
    return told


def _name(directory, state, step, owner):
    """Return a temporary name; raises SaveFailed if there is too little space."""
    if os.path.exists(directory.file(SHARED_RUN)):
        raise SaveFailed(f"{directory.path} belongs to a SharedRun: save in another directory")
    _, blocks = first_blocks(state.entries, BLOCK)
    needed = (sum(entry.nbytes for entry in state.entries) + 4 * blocks
              + (len(state.entries) << 12) + (1 << 20))
    free = files.free_bytes(directory.path)
    if needed > free:
        raise SaveFailed(f"the checkpoint of step {step} needs up to {needed} bytes and "
                         f"{directory.path} has {free} left; older ones are untouched")
    return directory.temporary(step, owner)


def agreed_state(comm, step, parts, start):
    """Return this rank's State, once all are known to save the same, and what rank 0 started."""
    held = []

    def describe():
        held.append(state := collect(comm.rank, comm.size, parts))
        rows = {path: (row.digest, row.nbytes) for path, row in state.rows.items()}
        samples = differing.samples(state, comm.size, parts["model"], parts["optimizer"])
        return _described(step, state), start(), samples, quantized_shards.find(state), rows

    replies = on_all(comm, describe, SaveFailed)
    state, descriptions = held[0], [reply[0] for reply in replies]
    if quantized := {path for reply in replies for path in reply[3]}:
        quantized_shards.replace(comm, state, quantized)
        descriptions = comm.all_gather_object(_described(step, state))
    first = descriptions[0]
    for rank, reply in enumerate(descriptions):
        if reply != first:
            every = comm.all_gather_object(state.entries[:state.shared])
            raise Disagreement(_difference(rank, reply, first, every[rank], every[0]))
    paths = differing.separate(comm, state, [reply[2] for reply in replies])
    own_rows = []
    for path, row in sorted(state.rows.items()):
        digests, lengths = zip(*(rows[path] for *_, rows in replies), strict=True)
        if len(set(digests)) > 1:
            state.add_rows(path, row, lengths)
            own_rows += [row] * (path != per_rank.DATA)
    if own_rows:
        per_rank.gather_nan(comm, own_rows, state)
    reported = parts.get("differing", [])  # kept by Checkpoints, which warns once
    if paths and not reported and comm.rank == 0 and differing.report(
            paths, parts["model"], parts["optimizer"], comm.size):
        reported += paths
    return state, replies[0][1]


def _described(step, state):
    """Return what must be equal on every rank."""
    tensors = json.dumps(state.entries[:state.shared])
    position = json.dumps(state.position, sort_keys=True, default=str)
    return {"step": step, "tensors": hashlib.sha256(tensors.encode()).hexdigest(),
            "data": position, "per-rank state": sorted(state.rows)}


def _difference(rank, reply, reply0, entries, entries0):
    """Say how the state of `rank` differs from rank 0's."""
    for what in ("step", "data", "per-rank state"):
        if reply[what] != reply0[what]:
            return (f"the ranks save different things: {what} is {reply0[what]} on rank 0 and "
                    f"{reply[what]} on rank {rank}")
    paths = {entry.path for entry in {*entries} ^ {*entries0}}
    if paths and all(path.startswith("/optimizer/") for path in paths):
        return (f"the ranks save different things: ranks 0 and {rank} do not both hold the same "
                f"{min(paths)}; {SAVE_PER_RANK}")
    for mine, other in zip(entries, entries0, strict=False):
        if mine != other:
            return (f"the ranks save different things: {other.path} is {other.dtype} "
                    f"{other.shape} on rank 0, and rank {rank} has {mine.path}, {mine.dtype} "
                    f"{mine.shape}, in its place")
    return (f"the ranks save different things: {len(entries0)} tensors on rank 0, {len(entries)} "
            f"on rank {rank}")
