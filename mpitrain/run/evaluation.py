"""Evaluates a function on each sample of a dataset once, divided among the ranks.

All ranks make the same number of calls, because a forward under FSDP2 or DDP communicates. Their
batches differ in size by at most one. A batch is empty only if there are more batches than samples;
its rank then evaluates the first sample, and discards the result.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from mpitrain.checkpoint.contents import rng
from mpitrain.errors import UsageError
from mpitrain.optim.method.method import Method
from mpitrain.run.loaders import check_dataset, is_same_call, make_loader, to_device
from mpitrain.utils.dtensors import reshard
from mpitrain.utils.module_modes import set_modes
from mpitrain.utils.protocols import Group

UNNAMED = None  # the name of a result that is no dict


@contextmanager
def leaving_no_trace(modules: Sequence[Module], methods: Sequence[Method]) -> Iterator[None]:
    """Hold the averaged model in evaluation mode, and then put back all that training uses."""
    with ExitStack() as stack:
        stack.enter_context(rng.preserved())
        for method in methods:
            stack.enter_context(method.averaged_model())
        for module in modules:
            stack.callback(reshard, module)
            stack.callback(set_modes, [(each, each.training) for each in module.modules()])
            module.eval()
        stack.enter_context(torch.no_grad())
        yield


class EvaluationBatches:
    """The batch sampler of one rank, which has consecutive samples."""

    def __init__(self, length: int, global_batch: int, rank: int, size: int) -> None:
        most = max(global_batch // size, 1)
        count = -(-length // (most * size))
        self._length, self._all_batches = length, count * size
        self._numbers = range(rank * count, (rank + 1) * count)

    def __len__(self) -> int:
        return len(self._numbers)

    def __iter__(self) -> Iterator[list[int]]:
        return (list(span) or [0] for span in self.spans())

    def spans(self) -> Iterator[range]:
        length, parts = self._length, self._all_batches
        return (range(n * length // parts, (n + 1) * length // parts) for n in self._numbers)


class Evaluator:
    """Runs the evaluations of one run. It keeps the loaders that have persistent workers."""

    def __init__(self, comm: Group) -> None:
        self._comm = comm
        self._loaders: list[tuple[tuple[Any, dict[str, Any]], Any]] = []

    def find_loader(
        self, dataset: Any, global_batch: int, device: torch.device, options: dict[str, Any]
    ) -> Any:
        """Return this rank's DataLoader. Local."""
        check_dataset(dataset, "give the dataset itself, and not its DataLoader")
        if len(dataset) == 0:
            raise UsageError("the dataset to evaluate is empty: give it at least one sample")
        call = {**options, "global_batch": global_batch, "length": len(dataset)}
        for first, loader in self._loaders:
            if is_same_call(first, dataset, call):
                return loader
        batches = EvaluationBatches(len(dataset), global_batch, self._comm.rank, self._comm.size)
        loader = make_loader(dataset, batches, device, options)
        if loader.persistent_workers:
            self._loaders = [*self._loaders[-3:], ((dataset, call), loader)]
        return loader

    def evaluate(
        self,
        loader: Any,
        function: Callable[..., Any],
        device: torch.device,
        per_sample: bool,
        is_interrupted: Callable[[], bool],
    ) -> Any:
        """Return the result of `Run.evaluate`, or None once `is_interrupted()`. Collective."""
        sums: dict[Any, Tensor] = {}
        rows: dict[Any, list[Tensor]] = {}
        for batch, span in zip(loader, loader.batch_sampler.spans(), strict=True):
            batch = to_device(batch, device)
            result = function(*batch) if isinstance(batch, list | tuple) else function(batch)
            values = _check_result(result, max(len(span), 1), known=sums or rows)
            for name, value in values.items():
                value = value[: len(span)]
                if per_sample:
                    rows.setdefault(name, []).append(value.to("cpu", copy=True))
                else:
                    sums[name] = sums.get(name, 0) + _sum_precisely(name, value)
            if is_interrupted():
                return None
        results = self._gather(rows) if per_sample else self._average(sums, len(loader.dataset))
        return results.get(UNNAMED, results)

    def _average(self, sums: dict[Any, Tensor], length: int) -> dict[Any, Any]:
        means: dict[Any, Any] = {}
        for name in sorted(sums, key=str):
            mean = self._comm.all_reduce(sums[name].cpu().flatten(), "sum") / length
            means[name] = mean.item() if mean.numel() == 1 else mean.view(sums[name].shape)
        return {name: means[name] for name in sums}

    def _gather(self, rows: dict[Any, list[Tensor]]) -> dict[Any, Any]:
        own = {name: torch.cat(parts) for name, parts in rows.items()}
        by_rank = self._comm.all_gather_object(own)
        return {name: torch.cat([each[name] for each in by_rank]) for name in own}


def _check_result(result: Any, count: int, known: Mapping[Any, Any]) -> dict[Any, Tensor]:
    """Return the function's tensors by name. `known` has those of the earlier batches."""
    named = result if isinstance(result, Mapping) else {UNNAMED: result}
    if known and named.keys() != known.keys():
        raise UsageError(
            f"the function has returned {list(known)} for one batch and {list(named)} for another: "
            "return the same names for all"
        )
    values = {}
    for name, value in named.items():
        try:
            values[name] = tensor = torch.as_tensor(value).detach()
        except TypeError, ValueError, RuntimeError:
            raise UsageError(
                f"{_label(name)} is {value!r:.40}: return a tensor with one value per sample, or a "
                "dict of such tensors"
            ) from None
        if tensor.shape[:1] != (count,):
            raise UsageError(
                f"{_label(name)} has shape {tuple(tensor.shape)} for a batch of {count}: return "
                "one value per sample, as a loss with reduction='none' does"
            )
        earlier = known.get(name)
        shape = (
            earlier[0].shape[1:] if isinstance(earlier, list) else getattr(earlier, "shape", None)
        )
        if shape not in (None, tensor.shape[1:]):
            raise UsageError(
                f"{_label(name)} has shape {tuple(shape or ())} for one sample and "
                f"{tuple(tensor.shape[1:])} for another: reduce the dimension that varies"
            )
    return values


def _label(name: Any) -> str:
    return "the function's result" + ("" if name is UNNAMED else f" {name!r}")


def _sum_precisely(name: Any, values: Tensor) -> Tensor:
    if values.is_complex():
        raise UsageError(f"{_label(name)} is complex: return its parts, or its absolute value")
    return values.sum(0, dtype=torch.float64)
