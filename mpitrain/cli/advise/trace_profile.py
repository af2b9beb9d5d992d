"""Builds the profile of a step from the trace of a run.

A trace records when each bucket was full, so a bucket's gradients are assumed to become ready at
an even rate. Time outside forward and backward (data, optimizer) is a layer without gradients.
"""

import re
from itertools import pairwise
from math import ceil
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from mpitrain.cli.perfmodel import profiles
from mpitrain.cli.perfmodel.profiles import Layer, Profile
from mpitrain.cli.reports import read
from mpitrain.cli.reports.report import trace_directory
from mpitrain.cli.reports.steps import PROGRAM, common, ddp_gradients, length, minus, splits, union
from mpitrain.errors import UsageError
from mpitrain.executors.runners.dtypes import DTYPES

STEPS = 50  # only the last steps count, since the first ones autotune the buckets
MIN_LAYER_BYTES = 1 << 20
LAYERS = 100  # approximately
CALL = re.compile(r"(?:all_reduce|reduce_scatter) \w+ (?P<dtype>\w+) x (?P<count>\d+)")
COMPRESSOR_CHANNEL = re.compile(r"messages \d+$")


class TracedStep(NamedTuple):
    forward: float
    backward: float
    rest: float
    ready: dict[str, float]  # bucket -> seconds from the start of backward until it was full
    nbytes: dict[str, int]


def load_profile(name: str) -> Profile:
    """Return the profile of a traced run's folder, of a CSV file, or of a built-in name."""
    if name.endswith(".py"):
        raise UsageError(
            f"--profile={name!r} is a program; measure it with `mpitrain simulate measure "
            f"mine.csv {name}` and give mine.csv, or give the folder of a run with MPITRAIN_TRACE"
        )
    return from_trace(name) if Path(name).is_dir() else profiles.read(name)


def traced_ddp(name: str) -> dict[str, Any]:
    """Describe the DDP program that was traced in the folder `name`; {} for any other profile."""
    rank = _first_rank(name) if Path(name).is_dir() else None
    if rank is None or not (ddp := ddp_gradients(rank)):
        return {}
    seconds = median(split.total - split.checkpoint for split in splits(rank)[-STEPS:])
    return {**ddp, "seconds": seconds, "size": rank.size}


def _first_rank(folder: str) -> read.Rank:
    directory = Path(trace_directory(folder, []) or folder)
    first = directory / "rank-0.json"
    text = first.read_text() if first.is_file() else ""
    return read.rank_of(text, first.name) if text.strip() else read.ranks(directory)[0]


def from_trace(folder: str) -> Profile:
    """Return the first rank's profile. `folder` holds the trace, directly or in `trace/`."""
    rank = _first_rank(folder)
    ddp = ddp_gradients(rank)
    if not ddp.get("timed", True):
        raise UsageError(
            f"--profile={folder!r}: a trace over NCCL has no GPU times; profile the layers with "
            "mpitrain simulate measure mine.csv train.py, and give --profile mine.csv --ddp"
        )
    steps = [
        step for step in (_ddp_steps if ddp else _steps)(rank) if step.backward and step.nbytes
    ]
    if not steps or any(COMPRESSOR_CHANNEL.search(s.about.get("lane", "")) for s in rank.spans):
        raise UsageError(
            f"--profile={folder!r}: the trace has no uncompressed gradient buckets; trace a run "
            "with DDP, or with DistributedOptimizer on 2 ranks, without a compressor or "
            "synchronizer, or profile the layers with mpitrain simulate measure mine.csv train.py"
        )
    nbytes = steps[-1].nbytes
    steps = [step for step in steps if step.nbytes == nbytes]
    forward, backward, rest = map(median, zip(*(step[:3] for step in steps), strict=True))
    ready = {name: median(step.ready[name] for step in steps) for name in nbytes}
    layers = Layer("the rest", 0, rest, 0.0), *_layers(ready, nbytes, forward, backward)[::-1]
    return Profile("the traced run", f"{len(steps)} steps", layers)


def _layers(
    ready: dict[str, float], nbytes: dict[str, int], forward: float, backward: float
) -> list[Layer]:
    """Split the buckets into layers, in the order in which their gradients become ready."""
    groups: list[list[float]] = []  # [time, bytes] of buckets that are full at the same time
    for name in sorted(ready, key=ready.__getitem__):
        moment = min(ready[name], backward)
        if groups and moment - groups[-1][0] < backward / 100:
            groups[-1][1] += nbytes[name]
        else:
            groups.append([moment, nbytes[name]])
    layers: list[Layer] = []
    previous, last = 0.0, max(groups[-1][0], 1e-9)
    layer_bytes = max(MIN_LAYER_BYTES, sum(nbytes.values()) / LAYERS)
    for moment, size in groups:
        count = ceil(size / layer_bytes)
        seconds, previous = (moment - previous) / count, moment
        for low, high in pairwise(int(size * index / count) for index in range(count + 1)):
            name = f"gradient {len(layers)}"
            layers.append(Layer(name, high - low, forward * seconds / last, seconds))
    return [*layers, Layer("the end of backward", 0, 0.0, max(0.0, backward - previous))]


def _phases(rank: read.Rank) -> list[list[tuple[float, float]]]:
    """Return the intervals of forward, of backward and of waiting."""
    return [
        union([(span.begin, span.end) for span in rank.on(PROGRAM) if span.name == name])
        for name in ("forward", "backward", "wait")
    ]


def _ddp_steps(rank: read.Rank) -> list[TracedStep]:
    """Return the steps of a DDP program. Backward passes that only accumulate count as rest."""
    forwards, backwards, waits = _phases(rank)
    marks = [span for span in rank.on(PROGRAM) if span.name == "gradients"]
    steps = []
    for step, split in list(zip(rank.on("steps"), splits(rank), strict=True))[1:][-STEPS:]:
        whole = [(step.begin, step.end)]
        for mark in (span for span in marks if step.begin < span.begin <= step.end):
            moments = [mark.begin - 1e-6 * before for before in mark.about["ready"]]
            passes = common(whole, backwards)
            last = minus([each for each in passes if each[1] >= moments[0] - 1e-6], waits)
            forward = length(minus(minus(common(whole, forwards), passes), waits))
            ready = {str(i): length(common([(step.begin, t)], last)) for i, t in enumerate(moments)}
            edges = [mark.about["nbytes"] * i // len(ready) for i in range(len(ready) + 1)]
            nbytes = {str(i): b - a for i, (a, b) in enumerate(pairwise(edges)) if b > a}
            rest = split.total - split.exposed - split.checkpoint - forward - length(last)
            steps.append(TracedStep(forward, length(last), max(0.0, rest), ready, nbytes))
    return steps


def _steps(rank: read.Rank) -> list[TracedStep]:
    forwards, backwards, waits = _phases(rank)
    queued = [(event["name"], event["ts"] * 1e-6) for event in rank.events if event["ph"] == "b"]
    spans = [span for span in rank.spans if span.about.get("lane", "").endswith("buckets")]
    buckets = [span for span in spans if span.name.startswith("bucket ")]
    steps = []
    for step, split in list(zip(rank.on("steps"), splits(rank), strict=True))[-STEPS:]:
        whole = [(step.begin, step.end)]
        forward = length(minus(common(whole, forwards), waits))
        intervals = minus(common(whole, backwards), waits)
        backward = length(intervals)
        end = intervals[-1][1] if intervals else step.begin
        sent = [span for span in buckets if step.begin <= span.begin < step.end]
        nbytes = {span.name: size for span in sent if (size := _nbytes(span))}
        full = {span.name: span.begin for span in sent}
        full |= {name: moment for name, moment in queued if step.begin <= moment < step.end}
        ready = {name: max(0.0, backward - max(0.0, end - full[name])) for name in nbytes}
        rest = split.total - split.exposed - split.checkpoint - forward - backward
        steps.append(TracedStep(forward, backward, max(0.0, rest), ready, nbytes))
    return steps


def _nbytes(span: read.Span) -> int:
    call = CALL.fullmatch(span.about.get("call", ""))
    return int(call["count"]) * DTYPES[call["dtype"]].itemsize if call else 0
