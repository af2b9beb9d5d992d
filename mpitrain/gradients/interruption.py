"""Names a backward that raised on some ranks only, if the ranks go different ways after it.

Such a rank completes the pass later, with the gradients that it has, and marks that in the flags.
The program is still right if all ranks then step, or all skip the step. It is wrong if one repeats
its backward while others step. So until the next step, the ranks compare each of these actions.
"""

from collections.abc import Sequence

import torch

from mpitrain.errors import Disagreement, Error
from mpitrain.utils.protocols import Channel

REMEDY = (
    "A backward cannot be repeated on some ranks only: after the error call optimizer.zero_grad(), "
    "then let all ranks agree, as by an all-reduce, to repeat or skip the batch"
)


class Interruption:
    """Holds the `ranks` whose backward raised since the last step, unless all did."""

    def __init__(self, channel: Channel) -> None:
        self.ranks: list[int] = []
        self._channel = channel

    def note(self, raised: Sequence[bool]) -> None:
        """Record on which ranks an exception has interrupted this pass."""
        if not all(raised):
            self.ranks = sorted({*self.ranks, *(rank for rank, flag in enumerate(raised) if flag)})

    def compare_action(self, steps: bool) -> None:
        """Raise Disagreement unless all ranks step, or all begin a pass. Collective."""
        actions = torch.tensor([steps, not steps], dtype=torch.int64, device="cpu")
        noun = "rank" if len(self.ranks) == 1 else "ranks"
        cause = f"an exception interrupted the backward of {noun} {str(self.ranks)[1:-1]}"
        try:
            work = self._channel.all_reduce(actions, op="max", what="action after a backward")
            work.wait()
        except Error as error:
            raise Disagreement(f"{cause}, and then: {error}. {REMEDY}") from error
        if actions.all():
            raise Disagreement(
                f"{cause}, and now some ranks step while others reduce gradients again. {REMEDY}"
            )
