"""The layouts of a synchronizer's fragments, and the collectives that join their pieces."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.nn import Embedding, EmbeddingBag, Module

from mpitrain.compressors import Compressor, ResidualBuffer, traits_of
from mpitrain.compressors.hierarchical import Hierarchy, node_split
from mpitrain.compressors.stats import Meter
from mpitrain.synchronizers.divided.layout import Cut, ShardLayout
from mpitrain.transports.compressed import CompressedTransport
from mpitrain.utils import flatten
from mpitrain.utils.digests import differing_ranks, exact_digest, sketch_digest
from mpitrain.utils.protocols import Comm, wait_for_transfer
from mpitrain.utils.subclasses import data_of, is_wrapper

if TYPE_CHECKING:
    from mpitrain.synchronizers.divided.state import DividedState

PACKED_BYTES = 1 << 18  # shorter pieces are broadcast together


def can_divide(model: Module, params: Sequence[Tensor], codecs: Iterable[Compressor]) -> bool:
    """Say whether each rank can run a round on its own pieces."""
    # Some compressors need whole tensors, and we do not know what those of other packages need.
    if not all(traits_of(codec).is_built_in and node_split(codec) for codec in codecs):
        return False
    # Their forward pass changes the weights, on each rank in other rows.
    embeddings = (x for x in model.modules() if isinstance(x, Embedding | EmbeddingBag))
    if any(embedding.max_norm is not None for embedding in embeddings):
        return False
    return len({param.device for param in params}) == 1 and not _overlap(params)


def _overlap(params: Sequence[Tensor]) -> bool:
    """Return whether parameters share memory, whose elements would get several owners."""
    tensors = (x for param in params for x in data_of(param) if not is_wrapper(x) and x.numel())
    spans = sorted((tensor.data_ptr(), tensor.nbytes) for tensor in tensors)
    return any(start + nbytes > following for (start, nbytes), (following, _) in pairwise(spans))


@dataclass
class NodeDivision:
    """What the divided parts of one synchronizer share."""

    comm: Comm
    node_comm: Comm
    peers: Comm | None  # the ranks with this rank's shard, one on each node; None without a shard
    hierarchy: Hierarchy
    params: Sequence[Tensor]
    codecs: Mapping[int, Compressor]
    meter: Meter
    new_transport: Callable[[ResidualBuffer | None], CompressedTransport]  # with `hierarchy`
    keeps_pieces: bool = False  # for `Checkpoints`, which needs no whole tensors
    weights_differ: bool = False  # between the ranks of this node; see `compare_weights`
    layouts: list[ShardLayout] = field(default_factory=list)  # of each fragment
    states: list[DividedState] = field(default_factory=list)  # outer momentum and residuals

    @property
    def rank(self) -> int:
        return self.hierarchy.local_rank

    @property
    def device(self) -> torch.device:
        return self.params[0].device

    @property
    def cuts(self) -> dict[int, Cut]:
        return {index: cut for layout in self.layouts for index, cut in layout.cuts.items()}

    def lay_out(self, orders: Sequence[Sequence[int]]) -> None:
        """Divide fragments with these parameter indices. An unchanged layout stays. Local."""
        new = [ShardLayout(self.params, order, self.codecs, self.hierarchy) for order in orders]
        for number, old in enumerate(self.layouts):
            if list(old.cuts.items()) == list(new[number].cuts.items()):
                new[number] = old
        self.layouts = new

    def divide(self, orders: Sequence[Sequence[int]]) -> None:
        """Lay out, and let the states follow. Collective after a load or a change of layout."""
        self.lay_out(orders)
        for state in self.states:
            state.follow_layouts()

    def prepare_state_dicts(self) -> None:
        """Make those states complete that are equal on all nodes. Collective."""
        for state in reversed(self.states):  # the residuals free their memory only at their end
            if state.is_equal_on_all_nodes:
                state.prepare_state_dict()

    def compare_weights(self, params: Iterable[Tensor]) -> None:
        """See whether the node's ranks differ, as by random rounding or noise. Collective there."""
        own = exact_digest(*map(sketch_digest, params))
        self.weights_differ = bool(differing_ranks(self.node_comm.all_gather_object(own)))

    def layout_of(self, order: Sequence[int]) -> ShardLayout:
        return next(layout for layout in self.layouts if list(layout.cuts) == list(order))

    def piece_of(self, whole: Tensor, cut: Cut) -> Tensor:
        """Return a copy of this rank's piece of a tensor, on the device of the parameters."""
        if whole.stride() != cut.stride:
            whole = cut.shaped(whole.new_empty(whole.numel())).copy_(whole)
        flat = whole.detach().as_strided((whole.numel(),), (1,))
        return flat[cut.piece(self.rank)].to(self.device, cut.dtype, copy=True)

    def gather(self, piece: Tensor, cut: Cut) -> Tensor:
        """Return the whole tensor, in host memory. Collective within the node."""
        flat = piece.new_empty(cut.shape.numel())
        flat[cut.piece(self.rank)] = piece
        self.broadcast_pieces([(flat, cut)], "gathered state", other=True)
        return cut.shaped(flat.cpu())

    def gather_shards(self, shard: Tensor, bounds: Sequence[int]) -> tuple[Tensor, Tensor]:
        """Return a whole bucket, and the place of `shard` in it. Collective within the node."""
        whole = shard.new_empty(bounds[-1])
        own = whole[bounds[self.rank] : bounds[self.rank + 1]].copy_(shard)
        cut = Cut(whole.shape, whole.stride(), whole.dtype, tuple(bounds))
        self.broadcast_pieces([(whole, cut)], "deltas")
        return whole, own

    @torch.no_grad()
    def broadcast_pieces(
        self, flats: Iterable[tuple[Tensor, Cut]], what: str, other: bool = False
    ) -> None:
        """Fill whole flat tensors with the piece of each owner. Collective within the node.

        With `other`, the bytes count beside those of the rounds.
        """
        flats, channel = list(flats), self.hierarchy.gather_channel
        works, packed = [], []
        for owner in range(self.hierarchy.shards if self.hierarchy.local_size > 1 else 0):
            pieces = [x for flat, cut in flats if (x := flat[cut.piece(owner)]).numel()]
            messages = [piece for piece in pieces if piece.nbytes >= PACKED_BYTES]
            for short in flatten.buckets(x for x in pieces if x.nbytes < PACKED_BYTES):
                messages.append(flatten.join(short))
                packed.append((messages[-1], short))
            works += [channel.broadcast(message, owner, what=what) for message in messages]
            if owner == self.rank:
                nbytes = sum(x.nbytes for x in messages) * (self.hierarchy.local_size - 1)
                self.meter.message(nbytes, within_node=True, other=other)
        for work in works:
            wait_for_transfer(work)
        for message, short in packed:
            torch._foreach_copy_(short, message.split([piece.numel() for piece in short]))
