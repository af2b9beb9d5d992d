"""What LARS and LAMB share: options, the walk over the parameters, and the trust ratio.

No operator here combines the data of two parameters, as `torch.stack` of their norms would. That
lets `deferred.shardability` prove that the update can be split between tensors.
"""

import math
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from numbers import Real
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from mpitrain.errors import UsageError
from mpitrain.utils.torch_compat import casting_optimizer_state

# Elements that are updated together. This bounds the temporaries, which on a CPU stay in the cache.
CPU_BATCH, DEVICE_BATCH = 1 << 16, 1 << 25

Group = dict[str, Any]
Params = Iterable[Any]  # with torch's ParamsT, mypy rejects a list of groups that differ in type


class Batch(NamedTuple):
    """Parameters of one group, device and dtype. 16-bit tensors are given as float32 copies."""

    params: list[Tensor]
    grads: list[Tensor]  # read-only
    states: list[dict[str, Tensor]]
    adapt: bool
    weight_decay: float


class LayerwiseOptimizer(Optimizer, ABC):
    """An optimizer that scales each tensor's update by a ratio of norms."""

    @abstractmethod
    def _check_options(self, group: Group) -> None:
        """Raise UsageError if an option of the subclass is invalid."""

    @abstractmethod
    def _update(self, batch: Batch, group: Group) -> None:
        """Update the parameters and states of `batch` in place."""

    def add_param_group(self, param_group: Group) -> None:
        if isinstance(param_group, dict):  # torch names any other type
            group = self.defaults | param_group
            for name in ("lr", "weight_decay", "min_rms"):
                self._check_number(name, group[name])
            for name in ("adapt", "exclude_1d"):
                if not isinstance(group[name], bool):
                    raise self._option_error(name, group[name], "give True or False")
            self._check_options(group)
        super().add_param_group(param_group)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters that have a gradient; return the loss of `closure`, if given."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        with torch.no_grad():
            # Listed first, so that an unsupported gradient is refused before anything changes.
            work = [(group, *found) for group in self.param_groups for found in self._split(group)]
            for group, params, excluded in work:
                dtype = compute_dtype(params[0])
                batch = Batch(
                    _cast(params, dtype),
                    _cast([param.grad for param in params], dtype),
                    [self.state[param] for param in params],
                    adapt=group["adapt"] and not excluded,
                    weight_decay=0.0 if excluded else float(group["weight_decay"]),
                )
                self._update(batch, group)
                if dtype != params[0].dtype:
                    torch._foreach_copy_(params, batch.params)
        return loss

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load `state_dict`. Unlike in torch, the state of 16-bit parameters stays in float32."""
        with casting_optimizer_state():
            super().load_state_dict(state_dict)
        for group, saved in zip(self.param_groups, state_dict["param_groups"], strict=True):
            for name, value in self.defaults.items():  # missing in a state of SGD or AdamW
                group.setdefault(name, value)
            for param, index in zip(group["params"], saved["params"], strict=True):
                for name, value in state_dict["state"].get(index, {}).items():
                    if name == "step":  # on a GPU, reading it would wait for the device
                        self.state[param][name] = step_counter(float(value))
                    elif torch.is_tensor(value) and compute_dtype(param) != param.dtype:
                        self.state[param][name] = value.to(param.device, compute_dtype(param))

    def _split(self, group: Group) -> Iterator[tuple[list[Tensor], bool]]:
        """Yield batches of the parameters with a gradient, and whether they are excluded."""
        kinds = defaultdict(list)
        for param in group["params"]:
            if param.grad is not None:
                self._check_gradient(param.grad)
                excluded = group["exclude_1d"] and param.dim() <= 1
                kinds[param.device, param.dtype, excluded].append(param)
        for (device, _, excluded), params in kinds.items():
            limit = CPU_BATCH if device.type == "cpu" else DEVICE_BATCH
            start = count = 0
            for index, param in enumerate(params):
                if count and count + param.numel() > limit:
                    yield params[start:index], excluded
                    start, count = index, 0
                count += param.numel()
            yield params[start:], excluded

    def _check_gradient(self, grad: Tensor) -> None:
        if grad.layout is not torch.strided:
            raise UsageError(
                f"{type(self).__name__} got a sparse gradient of shape {tuple(grad.shape)}; "
                "create the layer with sparse=False, or give it to torch.optim.SparseAdam"
            )
        if grad.is_complex():
            raise UsageError(
                f"{type(self).__name__} got a {grad.dtype} gradient of shape {tuple(grad.shape)}; "
                "store the parameter as real numbers, with torch.view_as_real"
            )

    def _check_number(self, name: str, value: Any, below: float = math.inf) -> None:
        if not is_number(value, below):
            expected = "of at least 0" if below == math.inf else f"from 0 to below {below}"
            raise self._option_error(name, value, f"give a finite number {expected}")

    def _option_error(self, name: str, value: Any, advice: str) -> UsageError:
        return UsageError(f"{type(self).__name__}({name}={value!r}): {advice}")


def is_number(value: Any, below: float = math.inf) -> bool:
    """Return whether `value` is a number, or a tensor of one, from 0 to below `below`."""
    if torch.is_tensor(value) and value.numel() == 1:
        value = value.item()
    return isinstance(value, Real) and not isinstance(value, bool) and 0 <= float(value) < below


def compute_dtype(param: Tensor) -> torch.dtype:
    """Return the dtype of the state and the arithmetic: squares and norms exceed float16."""
    return torch.float32 if param.dtype in (torch.float16, torch.bfloat16) else param.dtype


def step_counter(value: float = 0.0) -> Tensor:
    return torch.tensor(value, dtype=torch.float32, device="cpu")


def bounded_norms(norms: Sequence[Tensor], batch: Batch, group: Group) -> Sequence[Tensor]:
    """Return the parameters' `norms`, raised to those of tensors with the group's `min_rms`."""
    if not (min_rms := float(group["min_rms"])):
        return norms
    bounds = [min_rms * math.sqrt(param.numel()) for param in batch.params]
    return torch._foreach_clamp_min(list(norms), bounds)


def trust_ratios(numerators: Sequence[Tensor], denominators: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return the quotients of non-negative scalars, or 1 where either is 0.

    There is no foreach `where`, and a branch would wait for the device, so it computes
    `(a * valid + 1 - valid) / (b * valid + 1 - valid)` with `valid` 0 or 1.
    """
    above, below = list(numerators), list(denominators)
    valid = torch._foreach_sign(torch._foreach_minimum(above, below))
    minus_invalid = torch._foreach_sub(valid, 1.0)
    return torch._foreach_div(
        torch._foreach_sub(torch._foreach_mul(above, valid), minus_invalid),
        torch._foreach_sub(torch._foreach_mul(below, valid), minus_invalid),
    )


def _cast(tensors: list[Any], dtype: torch.dtype) -> list[Tensor]:
    if all(tensor.dtype == dtype for tensor in tensors):
        return tensors
    copies = [torch.empty_like(tensor, dtype=dtype) for tensor in tensors]
    torch._foreach_copy_(copies, tensors)
    return copies
