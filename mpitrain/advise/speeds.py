"""Speeds: how fast a core packs and copies here. `known` has those of docs/performance.md."""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterable, Mapping
from statistics import median
from types import MappingProxyType
from typing import Any, NamedTuple

import torch

from mpitrain.advise import known
from mpitrain.advise.rehearsal import Rehearsal
from mpitrain.bench import codes
from mpitrain.compare import names
from mpitrain.errors import UsageError

HERE = "here"
USUAL = "bf16"     # whose speed may be given for all
COPIED = 16 << 20  # bytes of a copy
MEETING = ("local_sgd", "diloco", "cocod", "easgd", "gossip")  # others are judged by a copy


class Speeds(NamedTuple):
    """packs: GB/s of methods by name, as `mpitrain bench codes` tells of compressors under `all`;
    copies: those of its first row.
    """

    packs: Mapping[str, float] = MappingProxyType({})
    copies: float = known.COPY / 1e9

    @property
    def copying(self) -> float:
        """How many times as fast as `known` says memory is copied, added up and sent."""
        return self.copies * 1e9 / known.COPY

    @property
    def carry(self) -> float:
        """Return the seconds of a core that TCP takes for a byte, see `known.CARRY`."""
        return known.CARRY * (1 - known.COPIED + known.COPIED / self.copying)

    def rate(self, method: str, size: int) -> float:
        """Return the bytes a second for whose mean one of `size` ranks computes."""
        slowness = 0.0
        for part in known.parts(method):
            row = known.COMPRESSORS.get(part) or known.SYNCHRONIZERS[part]
            if part in self.packs:
                slowness += 1 / row._replace(speed=self.packs[part]).rate(size)
            else:
                slowness += 1 / row.rate(size) / self.copying
        return 1 / slowness if slowness else float("inf")


def given(text: str, methods: Iterable[str], profile: Any, size: int) -> Speeds:
    """Return what `--encode` stands for. Raises UsageError."""
    if not text:
        return Speeds()
    if text == HERE:
        torch.set_num_threads(1)
        return here(methods, profile, size)
    number = float(text) if text.replace(".", "", 1).isdigit() else 0.0
    if not number:
        raise UsageError(f"--encode={text!r}: give GB/s, such as "
                         f"{known.COMPRESSORS[USUAL].speed}, or {HERE}")
    pace = number / known.COMPRESSORS[USUAL].speed
    return Speeds({USUAL: number}, pace * known.COPY / 1e9)


def here(methods: Iterable[str], profile: Any, size: int) -> Speeds:
    """Return those of this machine for gradients as long as those of `profile`: seconds.

    Of CPU time, for a machine may be busy. size: of the ranks, up to those of `known`.
    """
    source, target = torch.randn(2, COPIED // 4)
    copies = COPIED / 1e9 / median(_timed(target.copy_, source) for _ in range(codes.ROUNDS))
    rank = Rehearsal(profile, min(size, codes.RANKS))
    if not rank.nbytes:
        return Speeds(copies=copies)
    plain, seconds = rank.backward(), {}
    for word in dict.fromkeys(part for method in methods for part in known.parts(method)):
        if word in known.COMPRESSORS:
            seconds[word] = rank.backward(names.options(word)["compressor"]) - plain
        elif word in MEETING:
            seconds[word] = rank.meeting(names.options(word)["synchronizer"])
        gc.collect()  # an optimizer refers to itself, and holds the model several times
    gigabytes = rank.nbytes / 1e9  # nothing takes less than their copy: that would be noise
    return Speeds({word: gigabytes / max(taken, gigabytes / copies)
                   for word, taken in seconds.items()}, copies)


def _timed(call: Callable[[torch.Tensor], Any], argument: torch.Tensor) -> float:
    begun = time.thread_time()
    call(argument)
    return time.thread_time() - begun
