"""Describes the parameters on which a `Method` works."""

from collections.abc import Callable, Mapping, Sequence

from torch import Tensor
from torch.nn import Module

from mpitrain.utils.dtensors import sharding_ids


class MethodWeights:
    """This rank's parameters of `model`. Under FSDP2 they are plain tensors with its shards.

    Args:
        params: The parameters that the method trains, which have `names`.
        shared: The parameters that all ranks share, whether they are trained or not.
        dtensors: Under FSDP2, the DTensors of `shared`.
        sum_over_shards: Under FSDP2, adds up a CPU tensor over the ranks of this replica.

    Attributes:
        whole: For each of `params`, a tensor of its full shape: itself, or its DTensor.
        shardings: Under FSDP2, a number by name that is equal for DTensors that are divided alike.
        nbytes: The size of the gradients.
    """

    def __init__(
        self,
        model: Module,
        names: Sequence[str],
        params: Sequence[Tensor],
        shared: Mapping[str, Tensor],
        dtensors: Mapping[str, Tensor] | None = None,
        sum_over_shards: Callable[[Tensor], object] = lambda values: None,
    ) -> None:
        dtensors = dtensors or {}
        self.model = model
        self.names = names
        self.params = params
        self.shared = shared
        self.sum_over_shards = sum_over_shards
        self.is_sharded = bool(dtensors)
        self.whole = [dtensors[name] for name in names] if dtensors else params
        self.shardings = dict(zip(dtensors, sharding_ids(dtensors.values()), strict=True))
        self.nbytes = sum(param.nbytes for param in params if param.requires_grad)

    @property
    def sharding_ids(self) -> list[int]:
        """The values of `shardings` by parameter index."""
        return [self.shardings[name] for name in self.names] if self.is_sharded else []

    def by_name(self, tensors: Sequence[Tensor]) -> dict[str, Tensor]:
        return dict(zip(self.names, tensors, strict=True))
