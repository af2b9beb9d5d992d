"""Gradient compressors. Each has one entry in `TABLE`.

A name selects the defaults, `compressor="top_k"`, and an object sets options, `TopK(0.05)`.
"""

from collections.abc import Mapping
from typing import Any

from mpitrain.compressors.cast import BF16, FP16
from mpitrain.compressors.dgc import DGC
from mpitrain.compressors.error_feedback import CompressorState, ResidualBuffer
from mpitrain.compressors.fast_sgd import FastSGD
from mpitrain.compressors.gtop_k import GTopK
from mpitrain.compressors.power_sgd import PowerSGD
from mpitrain.compressors.protocol import (
    Compressor,
    ExchangeSteps,
    RankContext,
    Request,
    Segment,
    traits_of,
)
from mpitrain.compressors.quantizers import QSGD, Int4, Int8, Natural, TernGrad
from mpitrain.compressors.selection import (
    ByName,
    assign_compressors,
    list_compressors,
    resolve_option,
)
from mpitrain.compressors.shared_indices import RandomK, ScaleCom
from mpitrain.compressors.sign_bits import Int1
from mpitrain.compressors.signs import EFSign, OneBit, Sign
from mpitrain.compressors.threshold import Threshold
from mpitrain.compressors.top_k import TopK

__all__ = [
    "BF16",
    "DGC",
    "FP16",
    "QSGD",
    "TABLE",
    "ByName",
    "Compressor",
    "CompressorState",
    "EFSign",
    "ExchangeSteps",
    "FastSGD",
    "GTopK",
    "Int1",
    "Int4",
    "Int8",
    "Natural",
    "OneBit",
    "PowerSGD",
    "RandomK",
    "RankContext",
    "Request",
    "ResidualBuffer",
    "ScaleCom",
    "Segment",
    "Sign",
    "TernGrad",
    "Threshold",
    "TopK",
    "assign_compressors",
    "list_compressors",
    "make_compressor",
    "traits_of",
]

TABLE: Mapping[str, Any] = {
    "bf16": BF16,
    "fp16": FP16,
    "int8": Int8,
    "int4": Int4,
    "int1": Int1,
    "qsgd": QSGD,
    "terngrad": TernGrad,
    "natural": Natural,
    "one_bit": OneBit,
    "sign": Sign,
    "ef_sign": EFSign,
    "top_k": TopK,
    "fast_sgd": FastSGD,
    "random_k": RandomK,
    "threshold": Threshold,
    "dgc": DGC,
    "gtop_k": GTopK,
    "scale_com": ScaleCom,
    "power_sgd": PowerSGD,
}


def make_compressor(option: Any) -> Compressor | ByName | None:
    """Resolve the `compressor` option: a name, an object, a dict of these by pattern, or None."""
    return resolve_option(option, TABLE)
