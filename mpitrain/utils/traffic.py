"""The statistics of `optimizer.traffic`, which `mpitrain report` prints without loading torch."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple


def megabytes(nbytes: float, decimals: int = 1) -> str:
    """Format bytes as MB, with more decimals where two significant digits need them."""
    needed = 8 - len(str(int(nbytes))) if nbytes >= 1 else 0
    return f"{nbytes / 1e6:.{max(decimals, needed)}f}"


class _Items(NamedTuple):
    sent: int
    dense: int
    encoding: float
    residual: float
    drift: float
    late: int = 0
    within_node: int = 0
    skipped: int = 0
    off_node: int = 0


class Traffic(_Items):
    """Communication statistics of one rank since the optimizer was created.

    On p ranks, an all-reduce of b bytes counts as 2 (p-1)/p b, and a message to all as (p-1) b.
    It is a named tuple of the first nine attributes; the others are available only by name.

    Not counted are control messages of under 1 kB per step, the exact averaging of gradients within
    a node under `between="nodes"`, files and snapshots, and what torch sends itself, such as DDP's
    broadcast of the model and FSDP2's collectives within a replica.

    Attributes:
        sent: Bytes sent for the gradients of steps and the parameters of rounds.
        dense: Bytes that an uncompressed all-reduce in every step would have sent.
        encoding: Seconds spent compressing and decompressing.
        residual: L2 norm of all error-feedback residuals.
        drift: Distance of this rank's last parameter delta from the average delta, relative to the
            average's norm. Large models are sampled, and with `between="nodes"` only this rank's
            share. With gossip, the distance to the peer's model relative to its norm.
        late: Number of this rank's gradients that were too late for their step.
        within_node: The part of `sent` that hierarchical compression kept inside the node, where
            it is not compressed.
        skipped: Number of uploads that this rank has skipped under `LASG`.
        off_node: The part of `sent` that goes to other nodes; add it over a node's ranks for the
            bytes that leave the node. An all-reduce or all-gather over all ranks counts as a ring,
            which leaves each node once.
        other: Bytes sent beside `sent`: at the start, for the broadcast of the model and for
            autotuning; for saves, evaluations, buffers and `close()`. In a broadcast, each rank
            but the last counts one copy.
        total_off_node: The part of `total` that goes to other nodes. Unlike `off_node`, it knows
            that mpitrain's hierarchical all-reduce sends less between nodes than a ring.
    """

    other: int = 0
    total_off_node: int = 0

    def __new__(cls, *items: Any, other: int = 0, total_off_node: int = 0, **named: Any) -> Traffic:
        if len(items) > 5 and isinstance(items[5], float):  # `gain`, in pickles up to 0.5.0
            items = items[:5] + items[6:]
        traffic = super().__new__(cls, *items, **named)
        traffic.other, traffic.total_off_node = other, total_off_node or traffic.off_node
        return traffic

    @property
    def total(self) -> int:
        """All bytes that this rank has sent: `sent` and `other`."""
        return self.sent + self.other

    def as_dict(self) -> dict[str, Any]:
        """Return the arguments that build this object: unlike `_asdict`, also `other`."""
        return {**self._asdict(), "other": self.other, "total_off_node": self.total_off_node}

    def _replace(self, **changes: Any) -> Traffic:
        names = "other", "total_off_node"
        others = {name: changes.pop(name, getattr(self, name)) for name in names}
        return type(self)(*super()._replace(**changes), **others)

    __replace__ = _replace

    def _share(self, nbytes: int) -> str:
        return f", {100 * nbytes / self.dense:.1f} % of dense gradients" if self.dense else ""

    def __str__(self) -> str:
        return "; ".join([*self._describe_bytes(), *self._describe_method()])

    def _describe_bytes(self) -> Iterator[str]:
        yield f"sent {megabytes(self.sent)} MB{self._share(self.sent)}"
        if self.other:
            yield f"{megabytes(self.other)} MB for start, saves, evaluations and buffers"
            yield f"in total {megabytes(self.total)} MB{self._share(self.total)}"
        off_node = self._estimate_total_off_node()
        if off_node < self.total:
            within = megabytes(self.total - off_node)
            yield f"{megabytes(off_node)} MB to other nodes, {within} MB within the node"

    def _estimate_total_off_node(self) -> int:
        """Return the part of `total` that went to other nodes, which stored counts may lack.

        Without a count, all bytes are taken to leave the node, except `within_node`.
        """
        if self.other and self.total_off_node:
            return self.total_off_node
        if self.off_node:
            return self.off_node + self.other
        return self.sent - self.within_node + self.other

    def _describe_method(self) -> Iterator[str]:
        """Yield the statistics of the compressor and the synchronizer that are not zero."""
        if self.encoding:
            yield f"{self.encoding:.1f} s compressing"
        if self.residual:
            yield f"residual norm {self.residual:.3g}"
        if self.drift:
            yield f"relative replica drift {self.drift:.2g}"
        if self.late:
            yield f"{self.late} times too late for a step"
        if self.skipped:
            yield f"{self.skipped} uploads skipped"
