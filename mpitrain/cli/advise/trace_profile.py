"""Traced: the profile of a step from the trace of a run, for the clock.

A trace tells when each bucket was full, not each gradient: those of a bucket are taken to come
evenly since the one before. What a step does beside forward and backward, such as the optimizer and
the data, comes before forward, as a row without gradients.
"""

from __future__ import annotations

import re
from math import ceil
from statistics import median
from typing import Any, NamedTuple

from mpitrain.cli.perfmodel.profiles import Layer, Profile
from mpitrain.cli.reports import read
from mpitrain.cli.reports.report import trace_directory
from mpitrain.cli.reports.steps import PROGRAM, common, length, minus, splits, union
from mpitrain.errors import UsageError
from mpitrain.executors.runners.dtypes import DTYPES

STEPS = 50  # the last ones count: the first ones try out buckets
PIECE = 1 << 20  # bytes of what is taken for one gradient, at least
PIECES = 100  # of all, about
CALL = re.compile(r"(?:all_reduce|reduce_scatter) \w+ (?P<dtype>\w+) x (?P<count>\d+)")
PACKED = re.compile(r"messages \d+$")  # lanes of compressors


class Seen(NamedTuple):
    """One step: seconds, and its buckets: when they were full since backward began, and bytes."""

    forward: float
    backward: float
    rest: float
    ready: dict[str, float]
    nbytes: dict[str, int]


def profile(folder: str) -> Profile:
    """Return the Profile of the first rank's steps. Raises UsageError if there is none.

    folder: of the trace, or of a run that has it in `trace`.
    """
    rank = read.ranks(trace_directory(folder, []) or folder)[0]
    packed = any(PACKED.search(span.about.get("lane", "")) for span in rank.spans)
    seen = [step for step in _steps(rank) if step.backward and step.nbytes and not packed]
    if not seen:
        raise UsageError(
            f"--profile={folder!r}: the trace has no uncompressed gradient buckets; trace a run "
            "on 2 ranks without a compressor or synchronizer, or profile the layers with "
            "mpitrain simulate measure mine.csv train.py"
        )
    seen = [step for step in seen if step.nbytes == seen[-1].nbytes]
    forward, backward, rest = (
        median(getattr(step, name) for step in seen) for name in ("forward", "backward", "rest")
    )
    ready = {name: median(step.ready[name] for step in seen) for name in seen[-1].nbytes}
    layers = _layers(ready, seen[-1].nbytes, forward, backward)
    return Profile(
        "the traced run", f"{len(seen)} steps", (Layer("the rest", 0, rest, 0.0), *reversed(layers))
    )


def _layers(
    ready: dict[str, float], nbytes: dict[str, int], forward: float, backward: float
) -> list[Layer]:
    """Return what is taken for gradients, the first one ready first."""
    groups: list[list[float]] = []  # [moment, bytes]: what is full at one time is one group
    for name in sorted(ready, key=ready.__getitem__):
        moment = min(ready[name], backward)
        if groups and moment - groups[-1][0] < backward / 100:
            groups[-1][1] += nbytes[name]
        else:
            groups.append([moment, nbytes[name]])
    layers: list[Layer] = []
    since, last = 0.0, max(groups[-1][0], 1e-9)
    piece = max(PIECE, sum(nbytes.values()) / PIECES)
    for moment, size in groups:
        count = ceil(size / piece)
        for place in range(count):
            share = (moment - since) / count
            layers.append(
                Layer(
                    f"gradient {len(layers)}",
                    int(size * (place + 1) / count) - int(size * place / count),
                    forward * share / last,
                    share,
                )
            )
        since = moment
    layers.append(Layer("the end of backward", 0, 0.0, max(0.0, backward - since)))
    return layers


def _steps(rank: Any) -> list[Seen]:
    program = rank.on(PROGRAM)
    spans = {
        name: union([(span.begin, span.end) for span in program if span.name == name])
        for name in ("forward", "backward", "wait")
    }
    queued = [(event["name"], event["ts"] * 1e-6) for event in rank.events if event["ph"] == "b"]
    sizes = [
        (span.name, span.begin, _nbytes(span.about.get("call", "")))
        for span in rank.spans
        if span.about.get("lane", "").endswith("buckets") and span.name.startswith("bucket ")
    ]
    found = []
    for step, split in list(zip(rank.on("steps"), splits(rank), strict=True))[-STEPS:]:
        whole = [(step.begin, step.end)]
        forward, backward = (
            minus(common(whole, spans[name]), spans["wait"]) for name in ("forward", "backward")
        )
        computed = length(backward)
        nbytes = {
            name: size for name, begin, size in sizes if step.begin <= begin < step.end and size
        }
        end = backward[-1][1] if backward else step.begin
        ready = {name: begin for name, begin, size in sizes if step.begin <= begin < step.end}
        ready |= {name: moment for name, moment in queued if step.begin <= moment < step.end}
        rest = split.total - split.exposed - split.checkpoint - length(forward) - computed
        found.append(
            Seen(
                length(forward),
                computed,
                max(0.0, rest),
                {name: max(0.0, computed - max(0.0, end - ready[name])) for name in nbytes},
                nbytes,
            )
        )
    return found


def _nbytes(call: str) -> int:
    found = CALL.fullmatch(call)
    return int(found["count"]) * DTYPES[found["dtype"]].itemsize if found else 0
