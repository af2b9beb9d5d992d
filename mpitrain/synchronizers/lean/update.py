"""The outer update of `LeanDiLoCo`, with the residual and the outer momentum in 8 bits.

    d = gain * mean delta        v = 0.8 v + d        step = 1.5 d + 0.7 v

A steady delta moves the weights 1 / (1 - 0.8) times as far, as with Nesterov's d + 0.8 v. But more
of the step answers to the latest round, which damps the momentum at high learning rates. There is a
limit: a delta that alternates moves them 1.5 + 0.7 / 1.8 times as far, and from 2 on, weights that
converge within a round would oscillate.

Muon keeps most of its own momentum, so its parameters get less of the outer one:

    d = gain * mean delta        v = 0.6 v + d        step = 1.5 d + 0.4 v

In both cases, as in `OneBitDiLoCo`, a steady v equals the step. So a stored v fits any of them.
"""

from collections.abc import Sequence

from mpitrain.compressors.error_feedback import needs_residual_memory
from mpitrain.compressors.narrow_residuals import NarrowResiduals
from mpitrain.gradients.arena import Part
from mpitrain.synchronizers.diloco import DiLoCo
from mpitrain.synchronizers.lean.noise import NoiseEstimate
from mpitrain.synchronizers.lean.settings import (
    MUON_OUTER_MOMENTUM,
    OUTER_MOMENTUM,
    UNCONVERTED_GAIN,
    LeanSettings,
)
from mpitrain.synchronizers.local_steps.kernels import OuterStep
from mpitrain.synchronizers.local_steps.replica import Replica, launch
from mpitrain.synchronizers.one_bit_diloco import OneBitUpdate
from mpitrain.synchronizers.rounds import Tools
from mpitrain.transports.compressed import CompressedTransport, bucket_compressor

DELTA_WEIGHT = 1.5
STEP = OuterStep(DELTA_WEIGHT, OUTER_MOMENTUM, lookahead=0.7 / DELTA_WEIGHT)
MUON_STEP = OuterStep(DELTA_WEIGHT, MUON_OUTER_MOMENTUM, lookahead=0.4 / DELTA_WEIGHT)
RESIDUAL_DECAY = 0.9  # per round


class LeanUpdate(OneBitUpdate):
    """Float64 and complex parameters keep their state in full precision."""

    outer = DiLoCo(lr=DELTA_WEIGHT, momentum=OUTER_MOMENTUM)
    narrow_momentum = True

    def __init__(
        self, tools: Tools, overlap: bool, noise: NoiseEstimate, settings: LeanSettings
    ) -> None:
        super().__init__(tools, overlap)
        self._noise, self._settings = noise, settings
        noise.is_divided = self.division is not None

    def new_residuals(self) -> NarrowResiduals:
        return NarrowResiduals()

    def before_send(self, replica: Replica) -> None:
        self._noise.add_deltas(replica.flats.values())

    def launch(self, replica: Replica, transport: CompressedTransport) -> None:
        transport.residuals.multiply(RESIDUAL_DECAY)
        launch(transport, replica.arena, replica.arena.parts, self._is_sent_alone)

    def _is_sent_alone(self, part: Part) -> bool:
        """Float residuals of all parts at once would make a whole copy; of a fragment, less."""
        compressor = bucket_compressor(part)
        return self.synchronizes and compressor is not None and needs_residual_memory(compressor)

    def outer_steps(self, indices: Sequence[int]) -> list[OuterStep]:
        gains, with_muon = self._settings.outer_gains(), self._settings.muon_indices()
        return [
            (MUON_STEP if i in with_muon else STEP)._replace(gain=gains.get(i, UNCONVERTED_GAIN))
            for i in indices
        ]
