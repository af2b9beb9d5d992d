"""The outer update of `OneBitDiLoCo`, with the residual and the outer momentum in 8 bits."""

from mpitrain.compressors.error_feedback import needs_residual_memory
from mpitrain.gradients.arena import Part
from mpitrain.synchronizers.lean.residuals import NarrowResiduals
from mpitrain.synchronizers.local_steps.replica import Replica, launch
from mpitrain.synchronizers.one_bit_diloco import RESIDUAL_DECAY, OneBitUpdate
from mpitrain.synchronizers.transports.compressed import CompressedTransport, bucket_compressor


class NarrowUpdate(OneBitUpdate):
    """Float64 and complex parameters keep their state in full precision."""

    narrow_momentum = True

    def new_residuals(self) -> NarrowResiduals:
        return NarrowResiduals()

    def launch(self, replica: Replica, transport: CompressedTransport) -> None:
        transport.residuals.multiply(RESIDUAL_DECAY)
        launch(transport, replica.arena, replica.arena.parts, self._is_sent_alone)

    def _is_sent_alone(self, part: Part) -> bool:
        """Float residuals of all parts at once would make a whole copy; of a fragment, less."""
        compressor = bucket_compressor(part)
        return self.synchronizes and compressor is not None and needs_residual_memory(compressor)
