"""Notices that the ranks divide different datasets among themselves, or all read the same batches.

If each rank splits off its validation data with a different random seed, one rank validates on
what another trains on. Nothing fails, but validation looks too good. The ranks compare
a digest of the indices of each Subset and of some rows of the tensors and arrays that the dataset
holds. A dataset that holds neither is not compared.

A loader over `mt.Sampler` is checked in the first steps, by `optim.consistency`.
`check_data` checks any loader.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any
from weakref import WeakValueDictionary

import numpy
import torch
from torch.utils.data import (
    ConcatDataset,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    Subset,
    WeightedRandomSampler,
)

from mpitrain.comm import ranks
from mpitrain.errors import Disagreement
from mpitrain.utils.checkpointable import traits_of
from mpitrain.utils.digests import differing_ranks, exact_digest
from mpitrain.utils.protocols import Group
from mpitrain.utils.refusals import refuse

ROWS = 64  # sampled from each tensor or array
_latest: dict[tuple[int, int], str] = {}  # (rank, size): digest of the latest dataset
dividing_samplers: WeakValueDictionary[int, Any] = WeakValueDictionary()  # Usage, by id


def check_data(loader: Any, comm: Any = None) -> None:
    """Raise if the ranks read different datasets, or the same batches.

    All ranks must call it, right before the training loop. It reads no batch, and compares only
    Subset indices and the dataset's own tensors and arrays.

    Args:
        loader: A torch DataLoader, with DistributedSampler, WeightedRandomSampler or no sampler.
        comm: The ranks, as for `Sampler`.

    Raises:
        Disagreement: The ranks divide different datasets, as after an unseeded `random_split`.
        UsageError: All ranks would read the same batches.
    """
    group: Group = ranks.find(comm, if_alone="check_data compares nothing")
    data = digest(getattr(loader, "dataset", None))
    sampler = getattr(loader, "batch_sampler", None)
    sampler = getattr(loader if sampler is None else sampler, "sampler", sampler)
    if type(sampler) is SequentialSampler:
        _compare(group, "", data and f"{data} in order")
    elif type(sampler) is RandomSampler:
        _compare(group, "", data and f"{data} {_generator_checksum(sampler)}")
    elif type(sampler) is WeightedRandomSampler:  # zero weights may select each rank's shard
        weights = exact_digest(sampler.weights)
        _compare(group, "", data and f"{data} {_generator_checksum(sampler)} {weights}")
    else:  # with any other sampler, each rank may hold a shard of its own
        divides = isinstance(sampler, DistributedSampler) or traits_of(sampler).replicated
        _compare(group, data if divides else "", "")


def _generator_checksum(sampler: RandomSampler | WeightedRandomSampler) -> int:
    return exact_digest((sampler.generator or torch.default_generator).get_state())


def note(dataset: Any, rank: int, size: int) -> None:
    """Record a Sampler's dataset for the next optimizer's first step. Local."""
    if size > 1:
        _latest[rank, size] = digest(dataset)


def is_training_divided() -> bool:
    """Return whether this process trains on a Sampler that divides its data among the ranks."""
    return any(usage.trains for usage in list(dividing_samplers.values()))


def take_noted(comm: Group) -> str:
    """Return the digest of the dataset that was noted last, once."""
    return _latest.pop((comm.rank, comm.size), "")


def _compare(comm: Group, divided: str, whole: str) -> None:
    """Raise if `divided` differs between ranks, or `whole` is the same; '' is unknown."""
    all_divided, all_whole = zip(*comm.all_gather_object((divided, whole)), strict=True)
    read_same_batches = whole != "" and not differing_ranks(all_whole)
    if read_same_batches and comm.size > 1:
        refuse(
            "same_batches",
            f"all {comm.size} ranks train on the same batches: divide the data with "
            "DataLoader(dataset, batch_sampler=mpitrain.Sampler(len(dataset), batch_size)); "
            "its weights= replaces a WeightedRandomSampler",
        )
    if text := describe_different_data(all_divided):
        refuse("different_data", text, Disagreement)


def describe_different_data(digests: Sequence[str]) -> str:
    """Return the fault and its remedies if the ranks' `digests` differ, or else ''."""
    others = differing_ranks([each or None for each in digests])
    if not others:
        return ""
    return (
        f"rank {others[0]} does not train on the data of rank 0: if each rank made its own random "
        "split, one validates on what another trains on. Use the same seed on all ranks: "
        "random_split(dataset, lengths, torch.Generator().manual_seed(0)), or seed torch, numpy "
        "and Python's random before splitting. If each rank has data of its own, read all of it "
        "with Sampler(..., comm='self')"
    )


def digest(dataset: Any) -> str:
    """Return a digest of the data, or '' if it has nothing to compare. Local."""
    digests = []
    try:
        for table in _tables(dataset):
            rows = numpy.linspace(0, len(table) - 1, min(ROWS, len(table))).astype(int)
            table = table.detach() if isinstance(table, torch.Tensor) else table
            values = numpy.stack([numpy.asarray(table[row]) for row in rows.tolist()])
            digests.append(exact_digest(len(table), values.dtype, values.shape, values.tobytes()))
    except Exception:  # a dataset may hold anything, and a diagnostic must not end the run
        return ""
    return str(exact_digest(digests)) if digests else ""


def _tables(dataset: Any) -> Iterator[Any]:
    """Yield the indices and the tables of numbers in memory that a dataset consists of."""
    if isinstance(dataset, Subset):
        yield numpy.asarray(dataset.indices)
        yield from _tables(dataset.dataset)
    elif isinstance(dataset, ConcatDataset):
        for part in dataset.datasets:
            yield from _tables(part)
    else:
        values = [dataset, *getattr(dataset, "__dict__", {}).values()]
        short_lists = [value for value in values if type(value) in (tuple, list) and len(value) < 9]
        yield from filter(_is_table, chain(values, *short_lists))


def _is_table(value: Any) -> bool:
    """Return whether `value` is a numeric tensor or array in host memory, with rows."""
    if isinstance(value, torch.Tensor):
        readable = value.is_cpu and not value.is_sparse and value.dtype != torch.bfloat16
        return bool(value.dim() and len(value) and readable)
    numeric = isinstance(value, numpy.ndarray) and value.dtype.kind in "biuf"
    return numeric and value.size > 0 and value.ndim > 0
