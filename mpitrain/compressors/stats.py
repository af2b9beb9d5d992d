"""Traffic: what an optimizer sends so that its ranks agree, beside what it would without method."""

from __future__ import annotations

from typing import NamedTuple


class Traffic(NamedTuple):
    """What one rank has sent for its gradients or parameters since the optimizer was made.

    An all-reduce of b bytes on p ranks sends 2 (p-1)/p b from each, a message to all (p-1) b.

    sent: bytes.
    dense: bytes, if all gradients travelled in every step and as they are.
    encoding: seconds in which compressors computed.
    residual: length of what compressors have left behind, all gradients in one vector.
    drift: how far this rank went beside the mean move in the last round, 1: as far; in gossip how
    far its model is from its peer's, 1: as far as that is long.
    gain: how many times sooner a MiB is there compressed than as it is; 0: not known.
    late: how many gradients of this rank came when a step had gone on without them.
    """

    sent: int
    dense: int
    encoding: float
    residual: float
    drift: float
    gain: float
    late: int = 0

    def __str__(self) -> str:
        share = f", {100 * self.sent / self.dense:.1f} % of what plain gradients take" * (
            self.dense > 0
        )
        parts = [f"sent {self.sent / 1e6:.1f} MB{share}"]
        if self.encoding:
            parts.append(f"{self.encoding:.1f} s of compressing")
        if self.residual:
            parts.append(f"{self.residual:.3g} left behind")
        if self.drift:
            parts.append(f"replicas {self.drift:.2g} times as far apart as they moved")
        if self.gain >= 1:
            parts.append(f"a message {self.gain:.1f} times as fast as plain gradients")
        elif self.gain:
            parts.append(
                f"a message {1 / self.gain:.1f} times as slow as plain gradients: "
                "compressing does not pay here"
            )
        if self.late:
            parts.append(f"{self.late} times too late for a step")
        return "; ".join(parts)


class Meter:
    """Counts for `Traffic`. size: how many ranks there are."""

    def __init__(self, size: int) -> None:
        self.sent = self.dense = self.seconds = 0.0
        self._share = (size - 1) / size

    def send(self, nbytes: int, times: int) -> None:
        """Note a message of so many bytes, of which each rank sends all but its own part."""
        self.sent += times * self._share * nbytes

    def message(self, nbytes: int) -> None:
        """Note a message of so many bytes to one rank."""
        self.sent += nbytes

    def ask(self, collective: str, nbytes: int) -> None:
        """Note what a talk asks for, with a message of so many bytes."""
        if collective == "swap":
            self.message(nbytes // 2)
        else:
            self.send(nbytes, 2 if collective == "all_reduce" else 1)

    def step(self, nbytes: int) -> None:
        """Note a step whose gradients have so many bytes."""
        self.dense += 2 * self._share * nbytes
