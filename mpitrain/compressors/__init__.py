"""Compressors: what travels instead of the gradients' values. One file and one row each.

A word takes the defaults, an object has options: compressor="top_k", compressor=TopK(0.05). Which
parameters are compressed is decided in `chosen`; how messages become a mean: see `talks`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mpitrain.compressors.cast import BF16, FP16
from mpitrain.compressors.dgc import DGC
from mpitrain.compressors.error_feedback import CompressorState, ResidualBuffer
from mpitrain.compressors.gtop_k import GTopK
from mpitrain.compressors.power_sgd import PowerSGD
from mpitrain.compressors.protocol import Compressor, ExchangeSteps, RankContext, Request, Segment
from mpitrain.compressors.quantizers import QSGD, Int4, Int8, Natural, TernGrad
from mpitrain.compressors.selection import (
    ByName,
    assign_compressors,
    list_compressors,
    resolve_option,
)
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
    "Request",
    "Compressor",
    "EFSign",
    "GTopK",
    "Int4",
    "Int8",
    "ResidualBuffer",
    "ByName",
    "Natural",
    "CompressorState",
    "OneBit",
    "PowerSGD",
    "RandomK",
    "Segment",
    "ScaleCom",
    "RankContext",
    "Sign",
    "ExchangeSteps",
    "TernGrad",
    "Threshold",
    "TopK",
    "list_compressors",
    "assign_compressors",
    "make_compressor",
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


def make_compressor(option: Any) -> Compressor | ByName | None:
    """Return what the program asks for by a word, an object, or a dict of these; None for None."""
    return resolve_option(option, TABLE)
