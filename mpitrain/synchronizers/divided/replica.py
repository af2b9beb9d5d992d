"""A `Replica` of this rank's pieces of the parameters."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from mpitrain.comm.metered import metered
from mpitrain.comm.replicas import average_tensors
from mpitrain.gradients.arena import flat_view
from mpitrain.synchronizers.divided.division import NodeDivision
from mpitrain.synchronizers.divided.layout import ShardArena
from mpitrain.synchronizers.local_steps.replica import Replica
from mpitrain.utils.subclasses import is_wrapper, plain_values


class DividedReplica(Replica):
    """Its anchors and deltas are pieces. Those that it takes or returns by index are whole."""

    def __init__(
        self, params: Sequence[Tensor], order: Sequence[int], in_place: bool, division: NodeDivision
    ) -> None:
        self._division = division
        self._copies: dict[int, Tensor] = {}  # by index; see `in_use`
        super().__init__(params, division.codecs, order, in_place)

    def _new_arena(self) -> ShardArena:
        layout = self._division.layout_of(self.indices)
        self._cuts = layout.cuts
        return ShardArena(layout, layout.device)

    @property
    def params(self) -> list[Tensor]:
        rank = self._division.rank
        return [self._flat(index)[cut.piece(rank)] for index, cut in self._cuts.items()]

    def _flat(self, index: int) -> Tensor:
        return flat_view(self._copies.get(index, self.all_params[index]).detach())

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Work on a copy of each parameter whose memory does not have the order of its cut."""
        with torch.no_grad():
            for index, cut in self._cuts.items():
                param = self.all_params[index]
                if is_wrapper(param) or param.stride() != cut.stride:
                    flat = torch.empty(param.numel(), dtype=param.dtype, device=param.device)
                    self._copies[index] = cut.shaped(flat).copy_(param)
        try:
            yield
        finally:
            copies, self._copies = self._copies, {}
            with torch.no_grad():
                for index, copy in copies.items():
                    self.all_params[index].copy_(copy)

    def piece_of(self, index: int, whole: Tensor) -> Tensor:
        return self._division.piece_of(plain_values(whole), self._cuts[index])

    def compute_delta(self) -> None:
        division = self._division
        if division.weights_differ:  # or only each piece's owner would count
            node_comm = metered(division.node_comm, division.meter)
            average_tensors([self._flat(index) for index in self._cuts], node_comm)
        super().compute_delta()

    def share_params(self, other: bool = False) -> None:
        flats = ((self._flat(index), cut) for index, cut in self._cuts.items())
        self._division.broadcast_pieces(flats, "weights", other)

    @torch.no_grad()
    def anchors_by_index(self) -> dict[int, Tensor]:
        """Return copies in host memory. Outside this rank's pieces they have the parameters."""
        anchors = {}
        for index, piece in super().anchors_by_index().items():
            cut = self._cuts[index]
            flat = torch.empty(cut.shape.numel(), dtype=cut.dtype, device="cpu")
            anchors[index] = cut.shaped(flat).copy_(self.all_params[index])
            flat[cut.piece(self._division.rank)] = piece
        return anchors

    def gather_anchors(self) -> dict[int, Tensor]:
        pieces = super().anchors_by_index().items()
        return {index: self._division.gather(piece, self._cuts[index]) for index, piece in pieces}

    @torch.no_grad()
    def load_anchors(self, anchors: Mapping[int, Tensor]) -> None:
        if self.arena is None:
            self._allocate()
        with self.in_use():
            self.set_anchors()
        for index, piece in super().anchors_by_index().items():
            if index in anchors:
                piece.copy_(self._division.piece_of(anchors[index], self._cuts[index]))
