"""Holds this rank's pieces of the outer momentum and of the residuals.

In a state dict, a parameter's tensor has one of three forms:

    whole     from a gather or a load until the next step; it is in host memory
    a piece   a `TensorPiece`, while `NodeDivision.keeps_pieces`, when neither makes it whole
    partial   whole, with zeros for the other ranks' elements; OWNER_KEY marks such a dict

Whole and partial tensors load on any nodes, and without a division.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from math import hypot
from typing import Any

import torch
from torch import Tensor

from mpitrain.comm.metered import metered
from mpitrain.compressors.error_feedback import STEPS_KEY, ResidualBuffer
from mpitrain.synchronizers.divided.division import NodeDivision
from mpitrain.synchronizers.divided.layout import Cut
from mpitrain.synchronizers.local_steps.outer_momentum import (
    OWNER_KEY,
    Pieces,
    Velocity,
    is_own_part,
    to_tensor,
    to_velocity,
)
from mpitrain.utils import flatten
from mpitrain.utils.pieces import StoredTensor, TensorPiece

EVERY_RANK_KEY = ":every rank"  # stored with partial residuals: `DividedResiduals.on_every_rank`
Tensors = dict[int, Tensor]  # by parameter index


class DividedState(ABC):
    """A tensor for each parameter, of which the subclass stores this rank's pieces."""

    is_equal_on_all_nodes = True

    def __init__(self, division: NodeDivision) -> None:
        self._division = division
        division.states.append(self)
        self._cuts: dict[int, Cut] = {}  # of the pieces
        self._whole: Tensors = {}  # gathered, or of parameters that are in no layout
        self._partial = False  # whether `_whole` is; there are no pieces then

    @abstractmethod
    def _get_pieces(self) -> Tensors:
        """Return the stored pieces themselves, or copies of those that have 8 bits."""

    @abstractmethod
    def _set_pieces(self, pieces: Tensors) -> None:
        """Store only `pieces`, which have the cuts `_cuts`."""

    @abstractmethod
    def _sum_partial(self, flat: Tensor) -> None:
        """Make a partial tensor whole, in place. Collective."""

    def follow_layouts(self) -> None:
        """Keep the pieces of the division's layouts. Collective if these or the state are new."""
        self._complete()
        if self._cuts != self._division.cuts:
            self.gather()
        if not self._cuts or self._whole.keys() & self._cuts.keys():
            self._whole = self._take_pieces(self._whole)

    def gather(self) -> None:
        """Replace the pieces by whole tensors. Collective."""
        self._complete()
        pieces = dict(self._get_pieces())
        self._cuts, cuts = {}, self._cuts
        self._set_pieces({})
        for index in sorted(pieces):
            self._whole[index] = self._division.gather(pieces.pop(index), cuts[index])

    def prepare_state_dict(self) -> None:
        """Make the result of `state_dict` complete. Collective."""
        self._complete()
        if not self._division.keeps_pieces:
            self.gather()
            return
        for index, piece in sorted(self._get_pieces().items()):
            if not self._cuts[index].is_row_major:  # its piece is scattered over the file
                self._whole[index] = self._division.gather(piece, self._cuts[index])

    def state_dict(self, names: Sequence[str]) -> dict[str, Any]:
        """Return the tensors by parameter name, in the forms that the module describes. Local."""
        pieces = {i: x for i, x in self._get_pieces().items() if i not in self._whole}
        tensors: dict[int, Any] = {i: x.contiguous() for i, x in self._whole.items()}
        comm, owner = self._division.comm, None
        if self._partial:
            owner = [comm.rank, comm.size]
        elif pieces and self._division.keeps_pieces:
            tensors |= {index: self._as_piece(index, x) for index, x in pieces.items()}
        elif pieces:
            if self._division.rank:  # the first rank of the node supplies the whole ones
                tensors = {index: torch.zeros_like(x) for index, x in tensors.items()}
            tensors |= {index: self._as_partial(index, x) for index, x in pieces.items()}
            owner = [comm.rank, comm.size, comm.node]
        state = {names[index]: tensors[index] for index in sorted(tensors)}
        return state | ({OWNER_KEY: torch.tensor(owner, device="cpu")} if owner else {})

    def load_state_dict(self, names: Sequence[str], tensors: Mapping[str, Any]) -> None:
        """Copy what is needed of `tensors`, which may be `StoredTensor`s. Local."""
        params = self._division.params
        found = {index: tensors[name] for index, name in enumerate(names) if name in tensors}
        found = {index: x for index, x in found.items() if x.shape == params[index].shape}
        self._partial = OWNER_KEY in tensors
        self._cuts = {}
        self._set_pieces({})
        if self._division.keeps_pieces and not self._partial:
            found = self._take_pieces(found)
        self._whole = {index: _copy_to_host(tensor) for index, tensor in found.items()}

    def _take_pieces(self, whole: dict[int, Any]) -> dict[int, Any]:
        """Store the pieces that are missing. Return the rest of `whole`, which it empties."""
        pieces, rest = dict(self._get_pieces()), {}
        self._cuts = self._division.cuts
        while whole:  # so that only one tensor at a time is in memory twice
            index, tensor = whole.popitem()
            if index not in self._cuts:
                rest[index] = tensor
            elif index not in pieces:
                pieces[index] = self._piece_of(tensor, self._cuts[index])
        self._set_pieces(pieces)
        return rest

    def _piece_of(self, tensor: Tensor | StoredTensor, cut: Cut) -> Tensor:
        division = self._division
        if isinstance(tensor, StoredTensor) and cut.is_row_major:
            piece = cut.piece(division.rank)
            return tensor.read(piece.start, piece.stop).to(division.device, cut.dtype)
        return division.piece_of(
            tensor.whole() if isinstance(tensor, StoredTensor) else tensor, cut
        )

    def _complete(self) -> None:
        if self._partial:
            for index in sorted(self._whole):
                self._sum_partial(self._whole[index].view(-1))
            self._partial = False

    def _as_piece(self, index: int, piece: Tensor) -> TensorPiece:
        cut = self._cuts[index]
        return TensorPiece(cut.shape, cut.piece(self._division.rank).start, piece)

    def _as_partial(self, index: int, piece: Tensor) -> Tensor:
        cut = self._cuts[index]
        flat = piece.new_zeros(cut.shape.numel(), device="cpu")
        flat[cut.piece(self._division.rank)] = piece
        return cut.shaped(flat).contiguous()


class DividedMomentum(DividedState):
    """The outer momentum, which is equal on all nodes. It starts as zeros.

    For `narrow`, see `OuterMomentum`.
    """

    def __init__(self, division: NodeDivision, narrow: bool = False) -> None:
        super().__init__(division)
        self._narrow = narrow
        self._pieces: dict[int, Velocity] = {}

    def _get_pieces(self) -> Tensors:
        return {index: to_tensor(piece) for index, piece in self._pieces.items()}

    def _set_pieces(self, pieces: Tensors) -> None:
        self._pieces = {index: to_velocity(x, self._narrow) for index, x in pieces.items()}

    def _sum_partial(self, flat: Tensor) -> None:
        metered(self._division.comm, self._division.meter).all_reduce(flat, op="sum")

    def create(self, order: Sequence[int]) -> None:
        for index in (index for index in order if index not in self._pieces):
            cut = self._cuts[index]
            own = cut.piece(self._division.rank)
            zeros = torch.zeros(own.stop - own.start, dtype=cut.dtype, device=self._division.device)
            self._pieces[index] = to_velocity(zeros, self._narrow)

    def pieces(self, order: Sequence[int]) -> list[Pieces]:
        """Return this rank's piece of each parameter, as `OuterMomentum.pieces` does."""
        self.create(order)
        return [[(slice(None), self._pieces[index])] for index in order]

    def load_state_dict(self, names: Sequence[str], tensors: Mapping[str, Any]) -> None:
        super().load_state_dict(names, tensors)
        if self._partial and not is_own_part(tensors[OWNER_KEY], self._division.comm):
            for tensor in self._whole.values():
                tensor.zero_()


class DividedResiduals(DividedState):
    """The residuals in `buffers`, one for each fragment. Those of frozen parameters are dropped.

    As in a hierarchical exchange, a node's residual is the mean over its ranks. Usually only the
    owner has a piece, so on a node of two ranks, a piece of 0.2 stands for 0.1. After an average
    over all ranks, each rank would have it, and 0.2 stands for 0.2 until it is sent.

    Attributes:
        on_every_rank: The indices of the parameters whose pieces are of the second kind.
    """

    def __init__(self, division: NodeDivision, buffers: Sequence[ResidualBuffer]) -> None:
        super().__init__(division)
        self.on_every_rank: set[int] = set()
        self._buffers = buffers
        self._keys = [str(index) for index in range(len(division.params))]

    def _get_pieces(self) -> Tensors:
        states = (buffer.state_dict(self._keys) for buffer in self._buffers)
        return {int(key): x for state in states for key, x in state.items() if key != STEPS_KEY}

    def _set_pieces(self, pieces: Tensors) -> None:
        by_key = {self._keys[index]: piece for index, piece in pieces.items()}
        for number, buffer in enumerate(self._buffers):
            steps = buffer.steps
            buffer.clear()
            if self._cuts:
                buffer.load_state_dict(self._keys, by_key)
                buffer.begin(self._division.layouts[number].without_memory, adds=False)
            buffer.steps = steps

    def _sum_partial(self, flat: Tensor) -> None:
        channel = self._division.hierarchy.gather_channel
        channel.all_reduce(flat, op="sum", what="loaded residuals").wait()

    def follow_layouts(self) -> None:
        super().follow_layouts()
        self._whole, self.is_equal_on_all_nodes = {}, False  # a step follows
        self.on_every_rank &= self._cuts.keys()

    def pop_on_every_rank(self, indices: Sequence[int]) -> Tensors:
        """Return the pieces among `indices` that count for each rank, which is to send them now."""
        found = self.on_every_rank.intersection(indices)
        self.on_every_rank -= found
        pieces = self._get_pieces() if found else {}
        return {index: pieces[index] for index in found}

    def clear(self) -> None:
        """Drop the residuals and their memory. Local."""
        for buffer in self._buffers:
            buffer.clear()
        self._cuts, self._whole, self.on_every_rank = {}, {}, set()
        self._partial, self.is_equal_on_all_nodes = False, True

    def norm(self) -> float:
        whole = (x.reshape(-1) for index, x in self._whole.items() if index not in self._cuts)
        return hypot(flatten.norm(whole), *(buffer.norm() for buffer in self._buffers))

    def average(self, all_reduce_mean: Callable[[Tensor], None]) -> None:
        """Average over all ranks, with one bucket at a time whole. Collective."""
        if self.is_equal_on_all_nodes:
            return
        self._complete()
        if not self._cuts:
            self._whole = self._take_pieces(self._whole)
        pieces = self._get_pieces()
        metas = {self._meta(index): index for index in pieces}
        for bucket in flatten.buckets(metas):
            self._average({metas[meta]: pieces[metas[meta]] for meta in bucket}, all_reduce_mean)
        frozen = self.on_every_rank - pieces.keys()  # the program may unfreeze them before it steps
        self._whole = {index: x for index, x in self._whole.items() if index in frozen}
        self.on_every_rank.update(pieces)
        self.is_equal_on_all_nodes = True

    def _meta(self, index: int) -> Tensor:
        return torch.empty(self._cuts[index].shape, dtype=self._cuts[index].dtype, device="meta")

    def _average(self, pieces: Tensors, all_reduce_mean: Callable[[Tensor], None]) -> None:
        cuts, rank = {index: self._cuts[index] for index in pieces}, self._division.rank
        counts = [cut.shape.numel() for cut in cuts.values()]
        mean = next(iter(pieces.values())).new_zeros(sum(counts))
        flats = dict(zip(pieces, mean.split(counts), strict=True))
        own = {index: flats[index][cut.piece(rank)] for index, cut in cuts.items()}
        for index in self.on_every_rank & pieces.keys():  # the node's other ranks have these too
            own[index].copy_(pieces[index])
        whole = zip(flats.values(), cuts.values(), strict=True)
        self._division.broadcast_pieces(whole, "residuals", other=True)
        for index, piece in pieces.items():
            own[index].copy_(piece)
        all_reduce_mean(mean)
        for index, piece in pieces.items():
            piece.copy_(own[index])

    def state_dict(self, names: Sequence[str]) -> dict[str, Any]:
        state = super().state_dict(names)
        if OWNER_KEY in state and self.on_every_rank:
            state[EVERY_RANK_KEY] = torch.tensor(sorted(self.on_every_rank), device="cpu")
        if state or self._division.codecs.keys() & self._division.cuts.keys():
            state[STEPS_KEY] = torch.tensor(self._buffers[-1].steps, device="cpu")
        return state

    def load_state_dict(self, names: Sequence[str], tensors: Mapping[str, Any]) -> None:
        super().load_state_dict(names, tensors)
        for buffer in self._buffers:
            buffer.steps = int(tensors.get(STEPS_KEY, 0))
        self.is_equal_on_all_nodes = not self._partial
        if self._partial:
            self.on_every_rank = set(
                tensors[EVERY_RANK_KEY].tolist() if EVERY_RANK_KEY in tensors else ()
            )
        else:
            self.on_every_rank = {index for index, name in enumerate(names) if name in tensors}


def _copy_to_host(tensor: Tensor | StoredTensor) -> Tensor:
    if isinstance(tensor, StoredTensor):
        return tensor.whole()
    return tensor.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)
