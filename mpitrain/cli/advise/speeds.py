"""Speeds: how fast a core packs and copies here. `known` has those of docs/performance.md."""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterable, Mapping
from statistics import median
from types import MappingProxyType
from typing import Any, NamedTuple

import torch

from mpitrain.cli.advise.calibration import Rehearsal
from mpitrain.cli.bench import compressors
from mpitrain.cli.common import method_spec
from mpitrain.cli.perfmodel import constants
from mpitrain.errors import UsageError

HERE = "here"
USUAL = "bf16"  # whose speed may be given for all
COPIED = 16 << 20  # bytes of a copy
MEETING = ("local_sgd", "diloco", "cocod", "easgd", "gossip")  # others are judged by a copy


class Speeds(NamedTuple):
    """packs: GB/s of methods by name, as `mpitrain bench codes` tells of compressors under `all`;
    copies: those of its first row.
    """

    packs: Mapping[str, float] = MappingProxyType({})
    copies: float = constants.COPY / 1e9

    @property
    def copying(self) -> float:
        """How many times as fast as `known` says memory is copied, added up and sent."""
        return self.copies * 1e9 / constants.COPY

    @property
    def carry(self) -> float:
        """Return the seconds of a core that TCP takes for a byte, see `known.CARRY`."""
        return constants.CARRY * (1 - constants.COPIED + constants.COPIED / self.copying)

    def rate(self, method: str, size: int) -> float:
        """Return the bytes a second for whose mean one of `size` ranks computes."""
        slowness = 0.0
        for part in constants.parts(method):
            row = constants.COMPRESSORS.get(part) or constants.SYNCHRONIZERS[part]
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
        raise UsageError(
            f"--encode={text!r}: give GB/s, such as {constants.COMPRESSORS[USUAL].speed}, or {HERE}"
        )
    pace = number / constants.COMPRESSORS[USUAL].speed
    return Speeds({USUAL: number}, pace * constants.COPY / 1e9)


def here(methods: Iterable[str], profile: Any, size: int) -> Speeds:
    """Return those of this machine for gradients as long as those of `profile`: seconds.

    Of CPU time, for a machine may be busy. size: of the ranks, up to those of `known`.
    """
    source, target = torch.randn(2, COPIED // 4)
    copies = COPIED / 1e9 / median(_timed(target.copy_, source) for _ in range(compressors.ROUNDS))
    rank = Rehearsal(profile, min(size, compressors.RANKS))
    if not rank.nbytes:
        return Speeds(copies=copies)
    plain, seconds = rank.backward(), {}
    for word in dict.fromkeys(part for method in methods for part in constants.parts(method)):
        if word in constants.COMPRESSORS:
            seconds[word] = rank.backward(method_spec.options(word)["compressor"]) - plain
        elif word in MEETING:
            seconds[word] = rank.meeting(method_spec.options(word)["synchronizer"])
        gc.collect()  # an optimizer refers to itself, and holds the model several times
    gigabytes = rank.nbytes / 1e9  # nothing takes less than their copy: that would be noise
    return Speeds(
        {word: gigabytes / max(taken, gigabytes / copies) for word, taken in seconds.items()},
        copies,
    )


def _timed(call: Callable[[torch.Tensor], Any], argument: torch.Tensor) -> float:
    begun = time.thread_time()
    call(argument)
    return time.thread_time() - begun
