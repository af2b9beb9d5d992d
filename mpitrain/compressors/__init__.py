"""Compressors: what travels instead of the gradients' values. One file and one row each.

A word takes the defaults, an object has options: compressor="top_k", compressor=TopK(0.05). Which
parameters are compressed is decided in `chosen`; how messages become a mean: see `talks`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mpitrain.compressors.cast import BF16, FP16
from mpitrain.compressors.dgc import DGC
from mpitrain.compressors.error_feedback import Kept, Notes
from mpitrain.compressors.gtop_k import GTopK
from mpitrain.compressors.power_sgd import PowerSGD
from mpitrain.compressors.protocol import Ask, Compressor, Run, Seat, Talk
from mpitrain.compressors.quantizers import QSGD, Int4, Int8, Natural, TernGrad
from mpitrain.compressors.selection import Named, all_of, codes, given
from mpitrain.compressors.shared_indices import RandomK, ScaleCom
from mpitrain.compressors.signs import EFSign, OneBit, Sign
from mpitrain.compressors.threshold import Threshold
from mpitrain.compressors.top_k import TopK

__all__ = [
    "BF16",
    "DGC",
    "FP16",
    "QSGD",
    "TABLE",
    "Ask",
    "Compressor",
    "EFSign",
    "GTopK",
    "Int4",
    "Int8",
    "Kept",
    "Named",
    "Natural",
    "Notes",
    "OneBit",
    "PowerSGD",
    "RandomK",
    "Run",
    "ScaleCom",
    "Seat",
    "Sign",
    "Talk",
    "TernGrad",
    "Threshold",
    "TopK",
    "all_of",
    "codes",
    "made",
]

TABLE: Mapping[str, Any] = {
    "bf16": BF16,
    "fp16": FP16,
    "int8": Int8,
    "int4": Int4,
    "qsgd": QSGD,
    "terngrad": TernGrad,
    "natural": Natural,
    "one_bit": OneBit,
    "sign": Sign,
    "ef_sign": EFSign,
    "top_k": TopK,
    "random_k": RandomK,
    "threshold": Threshold,
    "dgc": DGC,
    "gtop_k": GTopK,
    "scale_com": ScaleCom,
    "power_sgd": PowerSGD,
}


def made(option: Any) -> Compressor | Named | None:
    """Return what the program asks for by a word, an object, or a dict of these; None for None."""
    return given(option, TABLE)
