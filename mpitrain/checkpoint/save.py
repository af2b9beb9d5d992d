"""The phases in which the ranks turn their `Parts` into a checkpoint file. All are collective.

    agree_on_state   the ranks end their round, read their objects, and compare what they have read
    plan_file        rank 0 checks the free space, and chooses a temporary name
    write_file       rank 0 creates the file; each rank writes and fsyncs its blocks; rank 0 adds
                     the checksums and renames the file
    hand_over        in place of `write_file`: each rank copies its blocks for a writer process

Every step ends with an agreement, so one rank's error is raised on all. The temporary file is then
removed, and older checkpoints were never touched. Writing takes 95 % of the time, so agreements,
fsyncs and checksums are not worth sparing.
"""

import json
import os
from collections.abc import Callable
from typing import Any, NamedTuple

from mpitrain.checkpoint.agree import on_all, on_all_with_local, on_root, on_root_with_local
from mpitrain.checkpoint.contents import differing, per_rank, quantized_shards
from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.checkpoint.contents.state import RankState, collect
from mpitrain.checkpoint.format.layout import BLOCK, SHARED_RUN, Entry, file_name, first_blocks
from mpitrain.checkpoint.format.rawbytes import bytes_of
from mpitrain.checkpoint.storage import fence, files
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.checkpoint.writing import collective, exchange, sharded, shared
from mpitrain.checkpoint.writing.background import Background
from mpitrain.checkpoint.writing.gather import Gather, SourceOf
from mpitrain.checkpoint.writing.job import Job
from mpitrain.errors import Disagreement, SaveFailed
from mpitrain.utils.digests import differing_ranks, exact_digest
from mpitrain.utils.optimizer_list import SAVE_PER_RANK
from mpitrain.utils.protocols import Group

MODES = {"shared": shared, "sharded": sharded, "collective": collective}  # prepare, write, commit


class _Outline(NamedTuple):
    """What must be equal on all ranks."""

    step: int
    position: str  # of `data`
    row_paths: list[str]
    entries: int  # a digest of the names, shapes and dtypes


class _Summary(NamedTuple):
    """What a rank tells the others of its RankState."""

    outline: _Outline
    samples: dict[Any, int]  # see `differing`
    quantized: list[str]  # the paths of the DTensors whose shard is quantized on this rank
    row_digests: dict[str, Any]  # by path
    row_lengths: dict[str, int]


def agree_on_state(comm: Group, step: int, parts: Parts) -> RankState:
    """Return this rank's RankState, with a row per rank for whatever differs between them.

    Raises Disagreement if they differ in the step, the data's position, or in names or shapes.
    """

    def read() -> tuple[_Summary, RankState]:
        state = collect(comm.rank, comm.size, parts)
        return _summarize(step, state, parts, comm.size), state

    summaries, state = on_all_with_local(comm, read, SaveFailed)
    outlines = [summary.outline for summary in summaries]
    if quantized := {path for summary in summaries for path in summary.quantized}:
        quantized_shards.replace(comm, state, quantized)
        outlines = comm.all_gather_object(_outline(step, state))
    _check_equal(comm, outlines, state)
    state.differing = differing.separate(comm, state, [summary.samples for summary in summaries])
    _add_differing_rows(comm, state, summaries)
    return state


def plan_file(
    comm: Group,
    directory: Directory,
    step: int,
    state: RankState,
    mode: str = "shared",
    single_writer: bool = False,
    background: Background | None = None,
) -> Job:
    """Return this rank's part in writing `state`. Raises SaveFailed if there is too little space.

    Args:
        single_writer: Whether rank 0 writes the blocks of all ranks.
        background: The writer process, if the Job is for `hand_over`.
    """

    def choose_name() -> str:
        _check_directory(directory, step, state.entries)
        # The name holds the id of the process that commits, by which others see that it is alive.
        return directory.temporary(step, background.start() if background else None)

    if single_writer:
        _gather_rows(comm, state)
    return Job(
        directory=directory.path,
        temporary=on_root(comm, choose_name, SaveFailed),
        name=file_name(step),
        mode=mode,
        step=step,
        rank=comm.rank,
        size=comm.size,
        block=BLOCK,
        entries=tuple(state.entries),
        single_writer=single_writer,
        trained=tuple(state.trained),
        nan=tuple(state.nan),
    )


def write_file(
    comm: Group, job: Job, state: RankState, before_rename: Callable[[str], None] | None = None
) -> None:
    """Write the checkpoint, and give it its name. Raises Diverged if trained tensors hold NaN.

    before_rename: Rank 0 calls it with the path of the complete file. It may raise.
    """
    mode = shared if job.single_writer else MODES[job.mode]
    gather = Gather(comm, job, state.sources)  # fetches the blocks whose shards other ranks hold
    if not gather.is_thread_safe:
        job = job._replace(threads=1)

    def write_blocks(offsets: Any) -> Any:
        with gather.sources(_local_sources(job, state)) as source_of:
            return mode.write(job, offsets, lambda span: bytes_of(*source_of(span)), comm)

    try:
        with fence.explain_errors(f"save {job.name}"):
            offsets, file = on_root_with_local(comm, lambda: mode.prepare(job), SaveFailed)
            checksums = on_all(comm, lambda: write_blocks(offsets), SaveFailed)
            on_root(comm, lambda: mode.commit(job, file, checksums, before_rename), SaveFailed)
    except BaseException:
        if comm.rank == 0:
            files.clean_up(job.path)
        raise


def hand_over(
    comm: Group, job: Job, state: RankState, background: Background, pruning: dict[str, Any]
) -> None:
    """Copy this rank's blocks for its writer process, which does what `write_file` does.

    pruning: The options with which rank 0's writer then removes old checkpoints.
    """
    gather = Gather(comm, job, state.sources)

    def copy_blocks() -> None:
        with gather.sources(_local_sources(job, state)) as source_of:
            background.start()
            background.snapshot(job, source_of)
        exchange.create(job)

    on_all(comm, copy_blocks, SaveFailed)
    background.submit(job, pruning)


# -- comparing the ranks -------------------------------------------------------------------------


def _summarize(step: int, state: RankState, parts: Parts, size: int) -> _Summary:
    return _Summary(
        outline=_outline(step, state),
        samples=differing.samples(state, size, parts.model, parts.optimizer),
        quantized=quantized_shards.find(state),
        row_digests={path: row.digest for path, row in state.rows.items()},
        row_lengths={path: row.nbytes for path, row in state.rows.items()},
    )


def _outline(step: int, state: RankState) -> _Outline:
    return _Outline(
        step=step,
        position=json.dumps(state.position, sort_keys=True, default=str),
        row_paths=sorted(state.rows),
        entries=exact_digest(json.dumps(state.entries[: state.shared])),
    )


def _check_equal(comm: Group, outlines: list[_Outline], state: RankState) -> None:
    """Raise Disagreement with the first difference between rank 0 and another rank."""
    ranks = differing_ranks(outlines)
    if not ranks:
        return
    rank = ranks[0]
    entries = comm.all_gather_object(state.entries[: state.shared])
    difference = _compare_outlines(outlines[0], outlines[rank], rank)
    difference = difference or _compare_entries(entries[0], entries[rank], rank)
    raise Disagreement(f"the ranks save different things: {difference}")


def _compare_outlines(first: _Outline, other: _Outline, rank: int) -> str:
    pairs = {
        "step": (first.step, other.step),
        "data": (first.position, other.position),
        "per-rank state": (first.row_paths, other.row_paths),
    }
    for name, (of_first, of_other) in pairs.items():
        if of_first != of_other:
            return f"{name} is {of_first} on rank 0 and {of_other} on rank {rank}"
    return ""


def _compare_entries(first: list[Entry], other: list[Entry], rank: int) -> str:
    paths = {entry.path for entry in set(first) ^ set(other)}
    if paths and all(path.startswith("/optimizer/") for path in paths):
        return f"ranks 0 and {rank} do not both hold the same {min(paths)}; {SAVE_PER_RANK}"
    for expected, found in zip(first, other, strict=False):
        if expected != found:
            return (
                f"{expected.path} is {expected.dtype} {expected.shape} on rank 0, and rank {rank} "
                f"has {found.path}, {found.dtype} {found.shape}, in its place"
            )
    return f"{len(first)} tensors on rank 0, {len(other)} on rank {rank}"


def _add_differing_rows(comm: Group, state: RankState, summaries: list[_Summary]) -> None:
    """Save `data` and the items of `state` per rank, where rank 0's is not that of all."""
    may_be_trained = []
    for path, row in sorted(state.rows.items()):
        if differing_ranks([summary.row_digests[path] for summary in summaries]):
            state.add_rows(path, row, [summary.row_lengths[path] for summary in summaries])
            if path != per_rank.DATA:
                may_be_trained.append(row)
    if may_be_trained:
        per_rank.gather_nan(comm, may_be_trained, state)


# -- writing -------------------------------------------------------------------------------------


def _check_directory(directory: Directory, step: int, entries: list[Entry]) -> None:
    if os.path.exists(directory.file(SHARED_RUN)):
        raise SaveFailed(f"{directory.path} belongs to a SharedRun: save in another directory")
    _, block_count = first_blocks(entries, BLOCK)
    checksums = 4 * block_count
    headers = 4096 * len(entries) + (1 << 20)  # an upper bound for HDF5's own data
    needed = sum(entry.nbytes for entry in entries) + checksums + headers
    free = files.free_bytes(directory.path)
    if needed > free:
        raise SaveFailed(
            f"the checkpoint of step {step} needs up to {needed} bytes and "
            f"{directory.path} has {free} left; older ones are untouched"
        )


def _gather_rows(comm: Group, state: RankState) -> None:
    """On rank 0, replace the source of each per-rank dataset by the list of all ranks' rows."""
    for number, entry in enumerate(state.entries):
        if entry.held == "rows" and entry.nbytes:
            row = bytes_of(state.sources[number], 0, entry.row_nbytes)
            rows = comm.all_gather_object(bytes(row))
            if comm.rank == 0:
                state.sources[number] = rows


def _local_sources(job: Job, state: RankState) -> SourceOf:
    """Return a function from the number of a Span to its tensor, and its range of bytes there."""
    spans = job.spans()

    def source_of(span_number: int) -> tuple[Any, int, int]:
        number, start, end = spans[span_number]
        entry, source = job.entries[number], state.sources[number]
        if entry.held != "rows":
            return source, start, end
        row = source[start // entry.row_nbytes] if job.single_writer else source
        return row, 0, end - start

    return source_of
