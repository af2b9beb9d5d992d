"""Known: what each method costs to compute, and what it does to training.

Speeds of compressors are those of docs/performance.md, the column `all` of `mpitrain bench codes`.
Those of synchronizers are what meetings compute for 102 MB of parameters: CPU time beyond a step of
plain torch and what messages take, on a Zen 1 that copies 0.63 times as fast, 2026-12-23; those of
cocod, easgd, stale and ssp were compared with them for 25 MB. `least` is
how many times as fast a step must become before the method is recommended. It is a judgement, not a
measurement: the less a method leaves training as it is, the more it must save.

Sources: BytePS, docs/gradient-compression.md (ResNet-18, CIFAR-100); ColossalAI, pull request 5928
(8 bits: BERT); Xie et al., LoCo (2407.04480); Alistarh et al., QSGD (NeurIPS 2017); the README of
synxlin/deep-gradient-compression (ResNet-50, ImageNet, 8 to 64 GPUs); Vogels et al., PowerSGD
(NeurIPS 2019); Wang et al., SlowMo (ICLR 2020); Douillard et al., DiLoCo (2311.08105); Assran et
al., Stochastic gradient push (1811.10792v1).
"""

from __future__ import annotations

from math import inf
from typing import Any, NamedTuple

# Of one core of docs/performance.md. What TCP takes follows from its all-reduce of 64 MiB between
# four nodes at 10 Gbit/s, for all of which two cores send and receive: 1.6e-9, of which a third is
# the emulation's (25 ms of CPU for an all-reduce of 8 MiB, 18 without the delay). The engine's
# threads look for messages as long as any is under way: 31 ms where the link has 1 Gbit/s.
COPY = 6.8e9  # bytes a second
CARRY = 1.1e-9  # seconds for a byte that a rank sends to another node while it receives one
COPIED = 0.32  # of these, that copying takes: a Zen 1 copies 0.63 times as fast, and takes 1.9e-9
POLLS = 0.14  # of a core while messages are under way
START = 50e-6  # seconds for any message: an all-reduce of 8 bytes without the delay, on a Zen 3
SAME = "same result"
UNKNOWN = "no published figure: try mpitrain compare"


class Known(NamedTuple):
    """What is known of one method."""

    least: float
    training: str
    speed: float = inf  # GB/s of gradients, or parameters, for whose mean a rank of 4 computes
    sums: float = inf  # GB/s that it adds up of each further rank's, where all send to all

    def rate(self, size: int) -> float:
        """Return the bytes a second for whose mean one of `size` ranks computes."""
        return 1e9 / (1 / self.speed + max(0, size - 4) / self.sums) if self.speed < inf else inf


SCHEDULES = {
    name: Known(least, SAME)
    for name, least in (("wait_free", 1.0), ("at_end", 1.0), ("priority", 1.05), ("dear", 1.05))
}
COMPRESSORS = {
    "bf16": Known(1.1, "finer than 8 bits, see int8", 3.0),
    "fp16": Known(1.15, "finer than 8 bits, see int8", 2.4),
    "int8": Known(1.15, "published: BERT 82.9 %, dense 83.2 % (ColossalAI)", 2.5),
    "int4": Known(1.3, "published: no loss (LoCo)", 2.1),
    "qsgd": Known(inf, "published: full accuracy (QSGD)", 1.9),
    "terngrad": Known(inf, UNKNOWN, 2.3),
    "natural": Known(inf, UNKNOWN, 1.6),
    "one_bit": Known(1.5, "published: CIFAR-100 70.6 %, dense 71.4 % (BytePS)", 1.1),
    "ef_sign": Known(1.5, "published: CIFAR-100 70.6 %, dense 71.4 % (BytePS)", 1.9),
    "sign": Known(inf, "needs a learning rate of its own", 2.3),
    "top_k": Known(1.5, "published: CIFAR-100 70.4 %, dense 71.4 % (BytePS)", 1.3, 29.6),
    "random_k": Known(1.7, "published: CIFAR-100 69.9 %, dense 71.4 % (BytePS)", 1.7),
    "gtop_k": Known(1.5, "drops more than top_k", 0.5),
    "scale_com": Known(1.7, UNKNOWN, 1.1),
    "dgc": Known(inf, "published: ImageNet 76.3 .. 76.8 %, dense 76.2 % (its authors)", 1.4, 29.6),
    "power_sgd": Known(1.5, "published: on par (PowerSGD)", 0.9),
}
SYNCHRONIZERS = {
    "local_sgd": Known(2.0, "published: may be less accurate (SlowMo)", 0.7),
    "diloco": Known(3.0, "published: on par in long runs (DiLoCo)", 0.6),
    "cocod": Known(2.5, UNKNOWN, 0.85),
    "easgd": Known(inf, UNKNOWN, 1.2),
    "stale": Known(2.0, UNKNOWN, 3.4),
    "ssp": Known(inf, UNKNOWN, 0.8),
    "backup": Known(1.3, UNKNOWN),
    "asp": Known(2.0, UNKNOWN),
    "gossip": Known(2.5, "published: ImageNet within 1.2 % (SGP)", 0.95),
}


def parts(method: str) -> list[str]:
    """Return the names in a method as people type it, such as local_sgd(every=16)+int8."""
    return [part.strip().partition("(")[0] for part in method.split("+")]


def of(method: str) -> Known:
    """Return what is known of a method of several parts; of its speed see `speeds`."""
    rows: list[Any] = [COMPRESSORS.get(part) or SYNCHRONIZERS[part] for part in parts(method)]
    least = 1.0
    for row in rows:
        least *= row.least
    return Known(least, max(rows).training)
