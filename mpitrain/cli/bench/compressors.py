"""`mpitrain bench codes`: times the compressors against a plain copy, in one process."""

import argparse
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from statistics import median
from typing import Any

import torch
from torch import Tensor

from mpitrain.cli.common import method_spec
from mpitrain.cli.common.args import parse_sizes
from mpitrain.cli.common.format import format_size
from mpitrain.compressors import TABLE, Compressor, RankContext, Segment
from mpitrain.errors import UsageError

RANKS = 4
ROUNDS = 9
STEP = 1 << 20  # past every compressor's warm-up
COLUMNS = ENCODE, SUM, DECODE, ALL = "encode", f"sum of {RANKS}", "decode", "all"
DESCRIPTION = f"""Measure the GB/s of float32 values that one thread can encode, sum from {RANKS}
messages, and decode. `all` covers everything that one of {RANKS} ranks computes to average them."""


def check(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser("mpitrain bench codes", description=DESCRIPTION)
    parser.add_argument("--methods", default=",".join(TABLE), help="names (default: %(default)s)")
    parser.add_argument("--sizes", default="32M", help="bytes of values (default: %(default)s)")
    args = parser.parse_args(argv[1:])
    args.compressors = {}
    for name in method_spec.split(args.methods):
        args.compressors[name] = method_spec.options(name).get("compressor")
        if args.compressors[name] is None:
            raise UsageError(f"method {name!r} has no compressor; choose from {', '.join(TABLE)}")
    args.sizes = parse_sizes(args.sizes)
    return args


def main(argv: Sequence[str]) -> int:
    args = check(argv)
    torch.set_num_threads(1)
    row = "{:<20} {:>8}" + " {:>9}" * len(COLUMNS)
    print(row.format("GB/s of values", "size", *COLUMNS))
    for nbytes in args.sizes:
        values = torch.randn(nbytes // 4, generator=torch.Generator().manual_seed(0))
        for name, speeds in measure(values, args.compressors).items():
            cells = [f"{speeds[column]:.3g}" if column in speeds else "" for column in COLUMNS]
            print(row.format(name, format_size(nbytes), *cells).rstrip(), flush=True)
    return 0


def measure(values: Tensor, compressors: dict[str, Compressor]) -> dict[str, dict[str, float]]:
    """Return GB/s by compressor and column: the medians of interleaved rounds."""
    out = torch.zeros_like(values)
    calls: dict[tuple[str, str], Callable[[], Any]] = {("copy", ENCODE): lambda: out.copy_(values)}
    for name, compressor in compressors.items():
        calls |= {(name, column): call for column, call in _calls(compressor, values, out).items()}
    samples = defaultdict(list)
    for _ in range(ROUNDS):
        for key, call in calls.items():
            start = time.perf_counter()
            result = call()  # a float is the call's own timing
            samples[key].append(
                result if isinstance(result, float) else time.perf_counter() - start
            )
    speeds: dict[str, dict[str, float]] = defaultdict(dict)
    for (name, column), times in samples.items():
        speeds[name][column] = values.nbytes * (RANKS if column == SUM else 1) / median(times) / 1e9
    return dict(speeds)


def _calls(compressor: Compressor, values: Tensor, out: Tensor) -> dict[str, Callable[[], Any]]:
    count = values.numel()
    residual = torch.empty_like(values) if compressor.feedback else None

    def exchange() -> float:
        out.copy_(values)  # an exchange works in place
        rows = 1 << (count.bit_length() - 1) // 2
        segments = [Segment(0, count // rows * rows, rows)]
        return time_exchange(compressor, out, residual, segments, RANKS)

    if not hasattr(compressor, "encode"):
        return {ALL: exchange}
    messages = torch.zeros(RANKS, compressor.length(count), dtype=torch.uint8)
    for message in messages:
        compressor.encode(values, message, residual)
    return {
        ALL: exchange,
        ENCODE: lambda: compressor.encode(values, messages[0], residual),
        SUM: lambda: compressor.sum(messages, out),
        DECODE: lambda: compressor.sum(messages[:1], out),
    }


def time_exchange(
    codec: Compressor, values: Tensor, residual: Tensor | None, segments: list[Segment], size: int
) -> float:
    """Return the seconds that rank 0 of `size` computes in an exchange with ranks that echo it."""
    steps = codec.talk(codec, values, residual, segments, RankContext(0, size, STEP))
    reply: Any = None
    seconds = 0.0
    while True:
        start = time.perf_counter()
        try:
            request = steps.send(reply)
        except StopIteration:
            return seconds + time.perf_counter() - start
        seconds += time.perf_counter() - start
        reply = echo(request.collective, request.message, size)


def echo(collective: str, message: Tensor, size: int) -> Tensor:
    """Complete a collective in place as if all ranks had sent `message`, and return its result."""
    # Unequal chunks are parameters, not encoded messages: any values will do.
    if collective == "swap" or (collective == "all_gather" and message.numel() % size == 0):
        rows = message.view(2 if collective == "swap" else size, -1)
        rows[1:] = rows[0]
    return message.view(2, -1)[1] if collective == "swap" else message
