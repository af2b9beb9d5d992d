"""Chooses the compressor of each parameter, and says what these need of the training loop."""

from collections.abc import Iterable
from typing import Any

from mpitrain import compressors
from mpitrain.compressors import Compressor
from mpitrain.optim.method.method_weights import MethodWeights
from mpitrain.optim.options import Options
from mpitrain.synchronizers.protocol import traits_of
from mpitrain.synchronizers.rounds import JobGroup


def compressor_of(options: Options) -> Any:
    """Return the compressor that the program gave, or else the synchronizer's own, or None."""
    default = traits_of(options.get("synchronizer")).default_compressor
    return default if options.get("compressor") is None else options["compressor"]


def assign_codecs(options: Options, weights: MethodWeights, size: int) -> dict[int, Compressor]:
    """Return the compressors for `size` ranks by parameter index. Dense ones have no entry.

    A single rank compresses nothing, and a `SharedRun` only what goes to other jobs.
    """
    compressor = compressor_of(options)
    is_shared_run = isinstance(traits_of(options["synchronizer"]).between, JobGroup)
    if compressor is None or size == 1 or is_shared_run:
        return {}
    # Whole parameters, because what is too small to compress must not depend on the mesh.
    codecs = compressors.assign_compressors(compressor, weights.whole, weights.names)
    if not weights.is_sharded:
        return codecs
    return {index: codec for index, codec in codecs.items() if weights.params[index].numel()}


def need_loss_scale(codecs: Iterable[Compressor]) -> bool:
    return any(codec.feedback or compressors.traits_of(codec).needs_loss_scale for codec in codecs)


def keep_state(codecs: Iterable[Compressor]) -> bool:
    return any(codec.feedback or compressors.traits_of(codec).state_names for codec in codecs)
