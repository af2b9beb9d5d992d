"""The flags: what ranks tell each other of a pass, behind the gradients of its last bucket.

Two elements a parameter and one a rank, summed with the gradients: after the reduction, what is not
zero was so on some rank.

    | used by a rank, each parameter | late on a rank, each parameter | trains still, each rank |
"""

from functools import lru_cache

import torch


def length(params: int, ranks: int) -> int:
    """Return how many elements the flags of so many parameters and ranks take."""
    return 2 * params + ranks


def write(
    flags: torch.Tensor, count: int, used: list[bool] | None, late: list[int], active: int | None
) -> None:
    """Set this rank's flags, of `count` parameters.

    used: whether it has a gradient, of each; None: of all. late: the parameters whose gradient came
    after its bucket had left. active: this rank, None if it only follows the others.
    """
    if used is None and not late:
        flags.copy_(_usual(flags.numel(), count, active, flags.dtype, flags.device))
        return
    if used is None:
        flags[:count] = 1
    else:
        flags[:count] = torch.tensor(used, device="cpu")
    flags[count:] = 0
    for index in late:
        flags[count + index] = 1
    if active is not None:
        flags[2 * count + active] = 1


@lru_cache(maxsize=64)
def _usual(
    length: int, count: int, active: int | None, dtype: torch.dtype, device: torch.device
) -> torch.Tensor:
    """Return the flags of a pass in which a rank has every gradient in time: most are the same."""
    found = [1] * count + [0] * (length - count)
    if active is not None:
        found[2 * count + active] = 1
    return torch.tensor(found, dtype=dtype, device=device)


def read(flags: torch.Tensor, count: int) -> tuple[list[bool], list[int], list[bool]]:
    """Return (used, late, active) of all ranks, `late` and what `write` was given alike.

    count: of the parameters.
    """
    found = flags.ne(0).tolist()
    late = found[count : 2 * count]
    return (
        found[:count],
        [i for i in range(count) if late[i]] if any(late) else [],
        found[2 * count :],
    )
