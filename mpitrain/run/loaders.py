"""Makes the DataLoaders of a run, seeds their workers, and moves their batches to the device."""

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.nn import Module
from torch.utils.data import DataLoader, IterableDataset

from mpitrain.data import make_samples, seed_generators
from mpitrain.errors import UsageError
from mpitrain.runtime.worker_signals import protect_resource_tracker
from mpitrain.utils.subclasses import is_dtensor
from mpitrain.utils.torch_compat import tree_map

OWN_OPTIONS = "batch_size", "sampler", "batch_sampler", "in_order"  # of a DataLoader


def check_dataset(dataset: Any, remedy: str) -> None:
    is_indexed = hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")
    if not is_indexed or isinstance(dataset, IterableDataset):
        kind = type(dataset).__name__
        raise UsageError(f"a {kind} is no dataset with a length and an index: {remedy}")


def make_loader(
    dataset: Any, batch_sampler: Any, device: torch.device, options: Mapping[str, Any]
) -> DataLoader[Any]:
    for name in OWN_OPTIONS:
        if name in options:
            raise UsageError(
                f"{name}={options[name]!r:.60}: Run divides the dataset into batches itself; give "
                "global_batch, the samples of all ranks together"
            )
    if options.get("num_workers"):
        protect_resource_tracker()
        options = {"pin_memory": device.type != "cpu", **options}
    return DataLoader(dataset, batch_sampler=batch_sampler, **options)


def is_same_call(first: tuple[Any, Mapping[str, Any]], dataset: Any, options: Any) -> bool:
    """Return whether a loader can serve again, with its persistent workers."""
    first_dataset, first_options = first
    if first_dataset is not dataset or first_options.keys() != options.keys():
        return False
    return all(
        value is options[name] or (isinstance(value, int | float | str) and value == options[name])
        for name, value in first_options.items()
    )


class SeedingSampler:
    """Yields the batches of an `mt.Sampler`, each of which seeds the worker that receives it.

    A worker's random numbers then depend on the batch alone, and so are the same after a resume.
    A wrapper of the dataset would hide it from `get_worker_info`.
    """

    def __init__(self, sampler: Any) -> None:
        self.sampler = sampler

    def __len__(self) -> int:
        return len(self.sampler)

    def __iter__(self) -> Iterator[list[int]]:
        return map(_SeedingBatch, self.sampler)


class _SeedingBatch(list[Any]):
    def __reduce__(self) -> tuple[Any, ...]:
        first = self[0]
        return _receive_batch, (list(map(int, self)), first.seed, first.epoch, first.position)


def _receive_batch(indices: list[int], seed: int, epoch: int, position: int | None) -> list[int]:
    samples: list[Any] = make_samples(indices, seed, epoch, position)
    seed_generators(samples[0].generator_seed())
    return samples


def device_of(model: Module) -> torch.device:
    """Return the device of the first parameter; under FSDP2, the one on which it is gathered."""
    param: Any = next(model.parameters(), None)
    if param is None:
        return torch.device("cpu")
    if is_dtensor(param) and param.device.type != param.device_mesh.device_type:
        return torch.device(param.device_mesh.device_type)
    device: torch.device = param.device
    return device


def to_device(batch: Any, device: torch.device) -> Any:
    """Move the tensors in containers, and whatever else has a method `to`, such as a graph."""

    def move(value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return value.to(device, non_blocking=True)
        return value.to(device) if hasattr(value, "to") else value

    return batch if device.type == "cpu" else tree_map(move, batch)
