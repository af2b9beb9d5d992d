"""Reference figures: the CPU cost of each method, and its published effect on training.

Compressor speeds are the column `all` of `mpitrain bench codes`. Synchronizer speeds are the CPU
time beyond a plain torch step and the messages, for 102 MB of parameters, on a Zen 1 that copies
0.63 times as fast (2026-12-23); cocod, easgd, stale and ssp were compared with the others at 25 MB.
Those of majority_vote and one_bit_adam are estimates from their encoding times beside one_bit's.
fast_sgd and int1 are scaled from their ratios to top_k and int8. sparse_loco adds its codec to
local_sgd, and one_bit_diloco to diloco. lean_diloco is scaled from its ratio to one_bit_diloco.

Sources: BytePS, docs/gradient-compression.md (ResNet-18, CIFAR-100); ColossalAI, pull request 5928
(8 bits: BERT); Xie et al., LoCo (2407.04480); Alistarh et al., QSGD (NeurIPS 2017); the README of
synxlin/deep-gradient-compression (ResNet-50, ImageNet, 8 to 64 GPUs); Vogels et al., PowerSGD
(NeurIPS 2019); Wang et al., SlowMo (ICLR 2020); Douillard et al., DiLoCo (2311.08105); Assran et
al., Stochastic gradient push (1811.10792v1).
"""

from math import inf, prod
from typing import NamedTuple

from mpitrain.cli.common.method_spec import part_names

# For one core of the reference machine. TCP took 1.6e-9 s per byte in an all-reduce of 64 MiB
# between four emulated nodes on two cores at 10 Gbit/s. A third of that is the emulation (25 ms of
# CPU for 8 MiB, 18 ms without the delay). At 1 Gbit/s the engine's polling raises it to 31 ms.
COPY_RATE = 6.8e9  # bytes per second
CPU_PER_BYTE = 1.1e-9  # seconds to send a byte to another node while receiving one
COPY_SHARE = 0.32  # of CPU_PER_BYTE: a Zen 1 copies 0.63 times as fast, and takes 1.9e-9
POLLING_LOAD = 0.14  # share of a core while messages are in flight
CPU_PER_MESSAGE = 50e-6  # seconds: an all-reduce of 8 bytes without the delay, on a Zen 3
SAME = "same result"
UNKNOWN = "no published figure: try mpitrain compare"
ADAM = "slow with AdamW"  # in docs/figures/methods.csv


class Rating(NamedTuple):
    """`min_speedup` is a judgement: the more a method changes training, the more it must save."""

    min_speedup: float  # below which it is not recommended
    training: str
    speed: float = inf  # GB/s of gradients or parameters that one of 4 ranks processes
    sum_speed: float = inf  # GB/s for each further rank's message, if all send to all

    def rate(self, size: int) -> float:
        """Return the bytes per second that one of `size` ranks processes."""
        seconds = 1 / self.speed + max(0, size - 4) / self.sum_speed
        return 1e9 / seconds if seconds else inf


SCHEDULES = dict.fromkeys(["wait_free", "at_end"], Rating(1.0, SAME))
SCHEDULES |= dict.fromkeys(["priority", "dear"], Rating(1.05, SAME))
COMPRESSORS = {
    "bf16": Rating(1.1, "finer than 8 bits, see int8", 3.0),
    "fp16": Rating(1.15, "finer than 8 bits, see int8", 2.4),
    "int8": Rating(1.15, "published: BERT 82.9 %, dense 83.2 % (ColossalAI)", 2.5),
    "int4": Rating(1.3, "published: no loss (LoCo)", 2.1),
    "int1": Rating(inf, "for parameter deltas, see lean_diloco", 1.7),
    "qsgd": Rating(inf, "published: full accuracy (QSGD)", 1.9),
    "terngrad": Rating(inf, UNKNOWN, 2.3),
    "natural": Rating(inf, UNKNOWN, 1.6),
    "one_bit": Rating(1.5, f"published: CIFAR-100 70.6 %, dense 71.4 % (BytePS); {ADAM}", 1.1),
    "ef_sign": Rating(1.5, f"published: CIFAR-100 70.6 %, dense 71.4 % (BytePS); {ADAM}", 1.9),
    "sign": Rating(inf, "needs a learning rate of its own", 2.3),
    "top_k": Rating(1.5, "published: CIFAR-100 70.4 %, dense 71.4 % (BytePS)", 1.3, 29.6),
    "fast_sgd": Rating(1.5, "selects like top_k", 1.2, 21.5),
    "random_k": Rating(1.7, f"published: CIFAR-100 69.9 %, dense 71.4 % (BytePS); {ADAM}", 1.7),
    "gtop_k": Rating(1.5, "drops more than top_k", 0.5),
    "scale_com": Rating(1.7, UNKNOWN, 1.1),
    "dgc": Rating(inf, "published: ImageNet 76.3 .. 76.8 %, dense 76.2 % (its authors)", 1.4, 29.6),
    "power_sgd": Rating(1.5, "published: on par (PowerSGD)", 0.9),
}
SYNCHRONIZERS = {
    "local_sgd": Rating(2.0, "published: may be less accurate (SlowMo)", 0.7),
    "diloco": Rating(3.0, "needs a long run, which worth does not reflect (DiLoCo)", 0.6),
    "lean_diloco": Rating(1.5, "takes the settings of dense training", 0.33),
    "one_bit_diloco": Rating(1.5, "takes the settings of dense training", 0.44),
    "sparse_loco": Rating(4.0, "published: better than DiLoCo (SparseLoCo)", 0.28, 5.2),
    "cocod": Rating(2.5, UNKNOWN, 0.85),
    "easgd": Rating(inf, UNKNOWN, 1.2),
    "stale": Rating(2.0, UNKNOWN, 3.4),
    "ssp": Rating(inf, UNKNOWN, 0.8),
    "backup": Rating(1.3, UNKNOWN),
    "asp": Rating(2.0, UNKNOWN),
    "majority_vote": Rating(inf, "needs Lion or Signum, with a learning rate of its own", 2.5),
    "one_bit_adam": Rating(inf, "needs Adam, and a dense warm-up that is not counted here", 1.4),
    "gossip": Rating(2.5, "published: ImageNet within 1.2 % (SGP)", 0.95),
}
METHODS = COMPRESSORS | SYNCHRONIZERS


def combined(method: str) -> Rating:
    """Return the figures, without speeds, of a method such as local_sgd(every=16)+int8."""
    parts = [METHODS[name] for name in part_names(method)]
    return Rating(prod(part.min_speedup for part in parts), max(parts).training)
