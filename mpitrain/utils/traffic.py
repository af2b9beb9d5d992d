"""The statistics of `optimizer.traffic`, which `mpitrain report` prints without loading torch."""

from typing import NamedTuple


def megabytes(nbytes: float, decimals: int = 1) -> str:
    """Format bytes as MB, with more decimals where two significant digits need them."""
    needed = 8 - len(str(int(nbytes))) if nbytes >= 1 else 0
    return f"{nbytes / 1e6:.{max(decimals, needed)}f}"


class Traffic(NamedTuple):
    """Communication statistics of one rank since the optimizer was created.

    On p ranks, an all-reduce of b bytes counts as 2 (p-1)/p b, and a message to all as (p-1) b.

    Attributes:
        sent: Bytes sent for gradients or parameters. Uncompressed local SGD also broadcasts the
            model in its first round and after each `synchronize()`, which is not counted.
        dense: Bytes that an uncompressed all-reduce in every step would have sent.
        encoding: Seconds spent compressing and decompressing.
        residual: L2 norm of all error-feedback residuals.
        drift: Distance of this rank's last parameter delta from the average delta, relative to the
            average's norm. With gossip, the distance to the peer's model relative to its norm.
        gain: Measured speedup of a compressed 1 MiB exchange over a dense one; 0 if unknown.
            Below about 250 Mbit/s only 32 KiB are timed, which understates the gain.
        late: Number of this rank's gradients that were too late for their step.
        within_node: The part of `sent` that hierarchical compression kept inside the node, where
            it is not compressed.
        skipped: Number of uploads that this rank has skipped under `LASG`.
        off_node: The part of `sent` that goes to other nodes; add it over a node's ranks for the
            bytes that leave the node. An all-reduce or all-gather over all ranks counts as a ring,
            which leaves each node once.
    """

    sent: int
    dense: int
    encoding: float
    residual: float
    drift: float
    gain: float
    late: int = 0
    within_node: int = 0
    skipped: int = 0
    off_node: int = 0

    def __str__(self) -> str:
        share = f", {100 * self.sent / self.dense:.1f} % of dense gradients" if self.dense else ""
        parts = [f"sent {megabytes(self.sent)} MB{share}"]
        off_node = self.off_node or self.sent - self.within_node  # stored counts may lack it
        if off_node < self.sent:
            within = megabytes(self.sent - off_node)
            parts.append(f"{megabytes(off_node)} MB to other nodes, {within} MB within the node")
        if self.encoding:
            parts.append(f"{self.encoding:.1f} s compressing")
        if self.residual:
            parts.append(f"residual norm {self.residual:.3g}")
        if self.drift:
            parts.append(f"relative replica drift {self.drift:.2g}")
        if self.gain >= 1:
            parts.append(f"compressed exchange {self.gain:.1f} times as fast as dense")
        elif self.gain:
            parts.append(f"compressed exchange {1 / self.gain:.1f} times as slow as dense")
            parts.append("compression does not help here")
        if self.late:
            parts.append(f"{self.late} times too late for a step")
        if self.skipped:
            parts.append(f"{self.skipped} uploads skipped")
        return "; ".join(parts)
