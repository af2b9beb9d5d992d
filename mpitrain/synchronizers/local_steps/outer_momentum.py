"""Stores DiLoCo's outer momentum by parameter, whole or sharded over the ranks.

The momentum of a parameter is in one of three forms, the same on all ranks:

    whole     a tensor like the parameter: after a load, and after the ranks have synchronized
    pieces    the elements that this rank updates: during training
    partial   like whole, with zeros for the elements of other ranks: in a rank's own state dict

The sum of all ranks' partial tensors is the whole, so they load into any division into pieces.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from mpitrain.compressors.int8_blocks import Int8Blocks
from mpitrain.gradients.arena import flat_view, view_like
from mpitrain.synchronizers.local_steps.replica import Replica, wide_dtype
from mpitrain.synchronizers.local_steps.shards import Shards
from mpitrain.utils import flatten
from mpitrain.utils.protocols import Comm

KIND = "outer momentum"  # its name in checkpoints
OWNER_KEY = ":owner"  # stored with partial tensors: [rank, size], and in `divided` the node
Velocity = Tensor | Int8Blocks  # flat
Pieces = list[tuple[slice, Velocity]]  # elements of a parameter in memory order, and their momentum


class OuterMomentum:
    """It starts as zeros. Without `shards`, a rank's pieces are the whole parameters.

    If `narrow`, float32 pieces are stored in 8 bits, and state dicts have them in bfloat16. It
    excludes `shards`.
    """

    def __init__(
        self, params: Sequence[Tensor], comm: Comm, shards: Shards | None, narrow: bool = False
    ) -> None:
        self._params, self._comm, self._shards, self._narrow = params, comm, shards, narrow
        self._tensors: dict[int, Tensor] = {}  # by parameter index
        self._partial = False  # whether `_tensors` are
        self._pieces: dict[int, Pieces] = {}

    def split(self, orders: Sequence[Sequence[int]]) -> None:
        """Keep only this rank's pieces, for replicas with the parameter indices `orders`. Local."""
        if self._partial or not any(i in self._tensors for order in orders for i in order):
            return
        for order in orders:
            self.pieces(order)
        # Those of frozen parameters remain, and must not keep the memory of the others.
        self._tensors = {index: tensor.clone() for index, tensor in self._tensors.items()}

    def create(self, order: Sequence[int]) -> None:
        """Start the momentum of a replica, unless partial tensors wait for `complete`. Local."""
        if not self._partial:
            self.pieces(order)

    def pieces(self, order: Sequence[int]) -> list[Pieces]:
        """Return this rank's pieces of each parameter of a replica. Call `complete` first."""
        if any(index not in self._pieces for index in order):
            slices = self._shards.slices(order) if self._shards else {}
            for index in (index for index in order if index not in self._pieces):
                cut = self._cut(index, slices.get(index, [slice(None)]))
                self._pieces[index] = [(where, to_velocity(x, self._narrow)) for where, x in cut]
        return [self._pieces[index] for index in order]

    def complete(self) -> None:
        """Make partial tensors whole. Collective."""
        if self._partial:
            for index in sorted(self._tensors):
                self._comm.all_reduce(flat_view(self._tensors[index]), op="sum")
            self._partial = False

    def merge(self) -> None:
        """Make all tensors whole, in new memory. Collective."""
        self.complete()
        if self._shards and self._pieces:
            self._tensors = self._assemble()
            self._pieces = {}
            self._partial = True
            self.complete()

    @torch.no_grad()
    def gather(self, replicas: Sequence[Replica]) -> None:
        """Make all tensors whole, in the memory of `replicas`, which are released. Collective."""
        self.complete()
        for replica in replicas:
            if self._shards and any(index in self._pieces for index in replica.indices):
                views = replica.views_of(replica.flats)
                for view, pieces in zip(views, self.pieces(replica.indices), strict=True):
                    _write(pieces, view)
                self._shards.all_gather(replica.flats, KIND)
                for index, view in zip(replica.indices, views, strict=True):
                    self._tensors[index] = view
                    del self._pieces[index]
                replica.release()

    def state_dict(self, names: Sequence[str]) -> dict[str, Tensor]:
        """Return whole tensors by parameter name, or else partial ones and their owner. Local."""
        while self._narrow and self._pieces:  # a copy beside the pieces would raise the peak
            index, ((_, velocity),) = self._pieces.popitem()
            self._tensors[index] = view_like(to_tensor(velocity), 0, self._params[index])
        state = {names[index]: tensor.contiguous() for index, tensor in self._assemble().items()}
        if self._partial or self._shards and self._pieces:
            state[OWNER_KEY] = torch.tensor([self._comm.rank, self._comm.size], device="cpu")
        return state

    def load_state_dict(self, names: Sequence[str], tensors: Mapping[str, Tensor]) -> None:
        """Copy the result of `state_dict`. Another rank's partial tensors count as zeros. Local."""
        self._tensors, self._pieces, self._partial = {}, {}, OWNER_KEY in tensors
        foreign = self._partial and not is_own_part(tensors[OWNER_KEY], self._comm)
        groups: dict[object, dict[int, Tensor]] = defaultdict(dict)
        for index, name in enumerate(names):
            if name in tensors:
                groups[tensors[name].dtype, tensors[name].device][index] = tensors[name]
        for group in groups.values():
            # The C library returns one large block to the system, but keeps many small ones.
            flat = flatten.join(group.values())
            if foreign:
                flat.zero_()
            copies = (copy for _, copy in flatten.split(flat, group.values()))
            self._tensors.update(zip(group, copies, strict=True))

    @torch.no_grad()
    def _cut(self, index: int, slices: list[slice]) -> list[tuple[slice, Tensor]]:
        param, loaded = self._params[index], self._tensors.pop(index, None)
        if loaded is None or loaded.shape != param.shape:
            counts = (len(range(param.numel())[where]) for where in slices)
            zeros = (param.new_zeros(count, dtype=wide_dtype(param)) for count in counts)
            return list(zip(slices, zeros, strict=True))
        flat = flat_view(self._zeros(index).copy_(loaded))
        return [(where, flat[where].clone() if self._shards else flat) for where in slices]

    @torch.no_grad()
    def _assemble(self) -> dict[int, Tensor]:
        """Return all tensors by parameter index; partial ones if any is sharded."""
        tensors = dict(self._tensors)
        if self._shards and self._pieces and self._comm.rank:  # rank 0 supplies the whole ones
            tensors = {index: torch.zeros_like(tensor) for index, tensor in tensors.items()}
        for index, pieces in self._pieces.items():
            if self._shards:
                tensors[index] = self._zeros(index)
                _write(pieces, tensors[index])
            else:
                tensors[index] = view_like(to_tensor(pieces[0][1]), 0, self._params[index])
        return tensors

    def _zeros(self, index: int) -> Tensor:
        return torch.zeros_like(self._params[index], dtype=wide_dtype(self._params[index]))


def to_velocity(flat: Tensor, narrow: bool) -> Velocity:
    return Int8Blocks.of(flat) if narrow and wide_dtype(flat) == torch.float32 else flat


def to_tensor(velocity: Velocity) -> Tensor:
    """Return the same values: the tensor itself, or a copy in bfloat16."""
    return velocity.to(torch.bfloat16) if isinstance(velocity, Int8Blocks) else velocity


def is_own_part(owner: Tensor, comm: Comm) -> bool:
    """Say whether partial tensors of `owner` count here. Of divided ones, only node 0's do."""
    rank, size, *node = owner.tolist()
    return (rank, size) == (comm.rank, comm.size) and not any(node)


def _write(pieces: Pieces, target: Tensor) -> None:
    for where, values in pieces:
        flat_view(target)[where].copy_(to_tensor(values))
