"""Turns the counts of a method's `Meter` into `Traffic`."""

from mpitrain import trace
from mpitrain.comm.metered import reduces_by_node
from mpitrain.optim.method.communication import Communication
from mpitrain.optim.method.method_state import MethodState
from mpitrain.synchronizers.rounds import Rounds
from mpitrain.utils.traffic import Traffic


class ByteCounts:
    """Dense buckets are not counted one by one: they are `nbytes` of gradients in every step."""

    def __init__(
        self,
        communication: Communication,
        rounds: Rounds,
        state: MethodState,
        nbytes: int,
        algorithm: str,
    ) -> None:
        self._communication = communication
        self._meter = communication.meter
        self._rounds = rounds
        self._state = state
        self._nbytes = nbytes
        self._algorithm = algorithm

    def traffic(self, reduces_twice: bool) -> Traffic:
        """With `reduces_twice`, add a dense all-reduce for each step."""
        meter = self._meter
        sent = self._sent
        dense = int(meter.dense)
        dense_off_node = int(meter.dense * meter.off_node_shares["ring"])
        off_node = meter.off_node if self._counts_messages else dense_off_node
        ring_bytes = meter.ring_bytes if self._counts_messages else dense_off_node
        total_off_node = off_node - self._ring_excess() * ring_bytes + meter.other_off_node
        if reduces_twice:
            sent += dense
            off_node += dense_off_node
            total_off_node += dense_off_node
        return Traffic(
            sent=sent,
            dense=dense,
            encoding=meter.seconds,
            residual=self._state.residual_norm(),
            drift=self._rounds.drift,
            late=self._rounds.late,
            within_node=int(meter.within_node),
            skipped=meter.skipped,
            off_node=int(off_node),
            other=int(meter.other),
            total_off_node=int(total_off_node),
        )

    def trace(self) -> None:
        """Note the bytes in the trace. It is cheap, unlike `traffic`, which reads the residuals."""
        meter = self._meter
        trace.note("traffic", nbytes=(self._sent, int(meter.dense)), other=int(meter.other))

    @property
    def _counts_messages(self) -> bool:
        return bool(self._state.parts or self._rounds.local)

    @property
    def _sent(self) -> int:
        return int(self._meter.sent if self._counts_messages else self._meter.dense)

    def _ring_excess(self) -> float:
        """Return the share of a ring's bytes between nodes that our dense collectives save."""
        comm = self._communication.comm
        on_device = self._communication.on_device
        is_chosen = self._algorithm == "auto" and reduces_by_node(comm, self._nbytes, on_device)
        if comm.size == 1 or not (is_chosen or self._algorithm == "hierarchical"):
            return 0.0
        return 1 - (1 - 1 / comm.node_count) / (1 - 1 / comm.size)
