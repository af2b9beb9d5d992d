"""Groups tensors into messages of bounded length, so that a save needs little temporary memory."""

from collections.abc import Iterable, Iterator

from torch import Tensor

BATCH_COUNT = 1 << 21  # elements


def split_rows(tensor: Tensor) -> tuple[Tensor, ...]:
    """Return views of at most BATCH_COUNT elements, or of one row. Strides do not matter."""
    if tensor.numel() <= BATCH_COUNT:
        return (tensor,)
    return tensor.split(max(1, BATCH_COUNT * len(tensor) // tensor.numel()))


def batches(groups: Iterable[tuple[Tensor, ...]]) -> Iterator[list[tuple[Tensor, ...]]]:
    """Yield lists of the `split_rows` of `groups`, in order, each of one dtype and device.

    The tensors of a group have one shape, and its first one counts.
    """
    batch: list[tuple[Tensor, ...]] = []
    count = 0
    for group in (group for group in groups if group[0].numel()):
        for views in zip(*map(split_rows, group), strict=True):
            is_full = count + views[0].numel() > BATCH_COUNT
            if batch and (is_full or _kind(views[0]) != _kind(batch[0][0])):
                yield batch
                batch, count = [], 0
            batch.append(views)
            count += views[0].numel()
    if batch:
        yield batch


def _kind(tensor: Tensor) -> object:
    return tensor.dtype, tensor.device
