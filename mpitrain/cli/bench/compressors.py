"""Compressors beside a plain copy: what `mpitrain bench codes` measures, in one process."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from typing import Any

import torch

from mpitrain.cli.common import method_spec
from mpitrain.cli.common.args import parse_sizes
from mpitrain.cli.common.format import format_size
from mpitrain.cli.common.statistics import median
from mpitrain.compressors import TABLE, RankContext, Request, Segment
from mpitrain.errors import UsageError

RANKS = 4
ROUNDS = 9
LATE = 1 << 20  # a step after every warm-up
COLUMNS = ("encode", f"sum of {RANKS}", "decode", "all")


def check(argv: Sequence[str]) -> Any:
    """Return the options. Raises UsageError."""
    parser = argparse.ArgumentParser(
        "mpitrain bench codes",
        description="GB/s of float32 values that one thread can encode, "
        f"sum from {RANKS} messages, and decode, and of all that a rank of {RANKS} computes for "
        "their mean; beside a copy",
    )
    parser.add_argument("--methods", default=",".join(TABLE), help="default: %(default)s")
    parser.add_argument("--sizes", default="32M", help="bytes of the values, default %(default)s")
    chosen = parser.parse_args(argv[1:])
    chosen.codes = {}
    for name in method_spec.split(chosen.methods):
        chosen.codes[name] = method_spec.options(name).get("compressor")
        if chosen.codes[name] is None:
            raise UsageError(f"method {name!r} has no compressor; choose from {', '.join(TABLE)}")
    chosen.sizes = parse_sizes(chosen.sizes)
    return chosen


def main(argv: Sequence[str]) -> int:
    """Measure, and print a table; return the exit code."""
    chosen = check(argv)
    torch.set_num_threads(1)
    print(f"{'GB/s of values':<20} {'size':>8} " + " ".join(f"{name:>9}" for name in COLUMNS))
    for nbytes in chosen.sizes:
        values = torch.randn(nbytes // 4, generator=torch.Generator().manual_seed(0))
        for name, speeds in measured(values, chosen.codes).items():
            print(
                f"{name:<20} {format_size(nbytes):>8} "
                + " ".join(
                    f"{speeds[column]:9.3g}" if column in speeds else " " * 9 for column in COLUMNS
                ).rstrip(),
                flush=True,
            )
    return 0


def measured(values: torch.Tensor, codes: dict[str, Any]) -> dict[str, dict[str, float]]:
    """Return the speeds of a copy and of each code: medians of rounds that take turns."""
    out = torch.zeros_like(values)
    calls: dict[str, dict[str, Callable[[], Any]]] = {
        "copy": {COLUMNS[0]: lambda: out.copy_(values)}
    }
    for name, code in codes.items():
        calls[name] = _calls(code, values, out)
    seconds: dict[tuple[str, str], list[float]] = {
        (name, column): [] for name, row in calls.items() for column in row
    }
    for _ in range(ROUNDS):
        for (name, column), spent in seconds.items():
            begun = time.perf_counter()
            own = calls[name][column]()
            spent.append(own if isinstance(own, float) else time.perf_counter() - begun)
    return {
        name: {
            column: values.nbytes
            * (RANKS if column == COLUMNS[1] else 1)
            / median(seconds[name, column])
            / 1e9
            for column in row
        }
        for name, row in calls.items()
    }


def _calls(code: Any, values: torch.Tensor, out: torch.Tensor) -> dict[str, Callable[[], Any]]:
    """Return what each column times."""
    left = torch.empty_like(values) if code.feedback else None
    found: dict[str, Callable[[], Any]] = {COLUMNS[3]: lambda: _talk(code, values, out, left)}
    if hasattr(code, "encode"):
        messages = torch.zeros(RANKS, code.length(values.numel()), dtype=torch.uint8)
        for message in messages:
            code.encode(values, message, left)
        found |= {
            COLUMNS[0]: lambda: code.encode(values, messages[0], left),
            COLUMNS[1]: lambda: code.sum(messages, out),
            COLUMNS[2]: lambda: code.sum(messages[:1], out),
        }
    return found


def _talk(code: Any, values: torch.Tensor, out: torch.Tensor, left: Any) -> float:
    """Let rank 0 talk about `values`; return the seconds that it computes."""
    out.copy_(values)  # a talk works in place
    rows = 1 << (values.numel().bit_length() - 1) // 2
    run = Segment(0, values.numel() // rows * rows, rows)
    return talked(code, out, left, [run], RANKS)


def talked(
    code: Any, values: torch.Tensor, left: torch.Tensor | None, runs: Sequence[Segment], size: int
) -> float:
    """Let rank 0 of `size` talk to others that say what it does; return the seconds it computes."""
    talk, answer = code.talk(code, values, left, runs, RankContext(0, size, LATE)), None
    seconds = 0.0
    while True:
        begun = time.perf_counter()
        try:
            ask = talk.send(answer)
        except StopIteration:
            return seconds + time.perf_counter() - begun
        seconds += time.perf_counter() - begun
        answer = _echo(ask, size)


def _echo(ask: Request, size: int) -> torch.Tensor:
    if ask.collective == "all_gather":
        rows = ask.message.view(size, -1)
        rows[1:] = rows[0]
    return ask.message.view(2, -1)[0].clone() if ask.collective == "swap" else ask.message
