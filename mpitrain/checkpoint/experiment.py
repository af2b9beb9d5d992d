"""Describes an experiment in JSON values, so that a resume can say how it differs."""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import math
import random
import re
from collections.abc import Iterator, Mapping
from typing import Any

import numpy
import torch

from mpitrain.checkpoint import rng

SAMPLES = 8  # read from a dataset, evenly spaced
# Names of arguments that each job of one experiment may set anew. They only cause a warning.
PER_JOB = re.compile(
    r"""(^|[._])(
        (job|run|exp|experiment|wandb)_?(id|name)
        | (out|output|log|logging|save|ckpt|checkpoint|cache|tmp|temp|scratch|work|run|root)
          s?_?(dir|path|folder|root)
        | job | out | tmp | scratch | host(name)? | port
        | timestamp | (start|end|max)_time | started(_at)? | deadline | time_(limit|budget)
    )$""",
    re.VERBOSE,
)
SEEDED: dict[type, Any] = {
    random.Random: random.Random,
    numpy.random.Generator: numpy.random.default_rng,
    numpy.random.RandomState: numpy.random.RandomState,
    torch.Generator: lambda seed: torch.Generator().manual_seed(seed),
}


def describe(arguments: Mapping[str, Any], datasets: Mapping[str, Any], ranks: int) -> Any:
    """Return an experiment as JSON values. Local; call it before training.

    Args:
        arguments: Values by name. Of an unknown object, only the class name counts.
        datasets: Datasets by name. Map-style ones are described by length and a few samples.
        ranks: The number of ranks, to recognize a dataset that is one rank's shard.
    """
    data = {name: _describe_dataset(dataset) for name, dataset in datasets.items()}
    return {"arguments": plain(arguments), "datasets": data, "ranks": ranks}


def differences(saved: Any, current: Any) -> dict[str, str]:
    """Return a phrase by name for what differs. What one description lacks is not compared."""
    found = {}
    for name, new in current["arguments"].items():
        if (old := saved["arguments"].get(name, new)) != new:
            found[name] = f"{name} was {old!r} and is {new!r}"
    for name, new in current["datasets"].items():
        if not new or not (old := saved["datasets"].get(name)):
            continue
        ranks = saved["ranks"], current["ranks"]
        if old["length"] != new["length"]:
            gap = abs(old["length"] * ranks[0] - new["length"] * ranks[1])
            if ranks[0] == ranks[1] or gap >= sum(ranks):  # else: shards of the same data
                found[name] = f"{name} had {old['length']} samples and has {new['length']}"
        elif old["digest"] and new["digest"] and old["digest"] != new["digest"]:
            found[name] = f"{name} has other samples"
    return found


def plain(value: Any) -> Any:
    """Return a value that survives JSON unchanged and holds no address."""
    if isinstance(value, enum.Enum):
        return plain(value.value)
    if isinstance(value, numpy.generic):
        value = value.item()
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else str(value)
    if value is None or type(value) in (bool, int, str):
        return value
    if isinstance(value, Mapping):
        return {str(plain(key)): plain(value[key]) for key in sorted(value, key=str)}
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        names = [field.name for field in dataclasses.fields(value) if field.init]
        return {type(value).__name__: {name: plain(getattr(value, name)) for name in names}}
    if isinstance(value, torch.Tensor) and value.layout == torch.strided and not value.is_meta:
        value = value.detach().cpu().flatten().clone().view(torch.uint8).numpy()
    if hasattr(type(value), "__array_interface__"):  # also images
        array = numpy.asarray(value)
        value = repr(plain(array.tolist())).encode() if array.dtype.hasobject else array.tobytes()
    if isinstance(value, bytes):
        return hashlib.sha256(value).hexdigest()[:16]
    return type(value).__name__


def _describe_dataset(dataset: Any) -> dict[str, Any] | None:
    """Return the length, and a digest of samples if two readings agree; None for a stream."""
    if isinstance(dataset, torch.utils.data.IterableDataset):
        return None
    description: Any = None
    try:
        description = {"length": len(dataset), "digest": None}
        if (digest := _digest_samples(dataset)) == _digest_samples(dataset):
            description["digest"] = digest
    except Exception:  # it may need other keys or a worker; training reports real errors
        pass
    return description


def _digest_samples(dataset: Any) -> str:
    """Read samples with fixed seeds, so that random augmentation repeats itself."""
    with rng.preserved():
        torch.default_generator.manual_seed(0)
        numpy.random.seed(0)
        random.seed(0)
        copy, last = _scratch_copy(dataset, depth=6), len(dataset) - 1
        samples = [plain(copy[last * part // (SAMPLES - 1)]) for part in range(SAMPLES)]
    return plain(repr(samples).encode())


def _scratch_copy(value: Any, depth: int) -> Any:
    """Copy a dataset's attributes but not its data, with new random generators.

    Reading the original could advance its generators, fill its cache, or open a file that the
    loader's workers would then share.
    """
    kind = type(value)
    if kind in SEEDED:
        return SEEDED[kind](0)
    if isinstance(value, Iterator) and not hasattr(kind, "seek"):
        return None  # reading it would take samples away from training
    if depth == 0 or hasattr(kind, "__del__"):  # a copy would close the original's files
        return value
    if kind in (list, tuple, dict) and len(value) > 32:
        return kind(value)
    if kind in (list, tuple):
        return kind(_scratch_copy(item, depth - 1) for item in value)
    if kind is dict:
        return {key: _scratch_copy(item, depth - 1) for key, item in value.items()}
    if kind.__new__ is not object.__new__ or not hasattr(value, "__dict__"):
        return value
    copy = object.__new__(kind)
    vars(copy).update({name: _scratch_copy(item, depth - 1) for name, item in vars(value).items()})
    return copy
