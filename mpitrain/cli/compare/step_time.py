"""Clocked: what a step of each method takes on a link, by the clock of `mpitrain advise`.

What a step computes is measured here, with the model that is compared, if no profile is given.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from math import nan
from pathlib import Path
from typing import Any

import torch

from mpitrain.cli.advise import speeds, trace_profile
from mpitrain.cli.compare.train import Task
from mpitrain.cli.describe.measure import WARM, Watch, layers
from mpitrain.cli.perfmodel import network, profiles, step_model, unequal
from mpitrain.compressors import Threshold

STEPS, FASTEST = 30, 5  # that are measured; that count, for others were disturbed


def profile(name: str, task: Task) -> Any:
    """Return the Profile of that name, as `mpitrain advise` knows it, or that of the task."""
    if name:
        return trace_profile.profile(name) if Path(name).is_dir() else profiles.read(name)
    watch = Watch(STEPS)
    with watch:
        model = task.model(0)
        adamw = torch.optim.AdamW(model.parameters())
        for step in range(WARM + STEPS):
            adamw.zero_grad()
            task.loss(model, 0, step, 0).backward()
            adamw.step()
    nbytes = {
        key: tensor.numel() * tensor.element_size() for key, tensor in watch.parameters.items()
    }
    steady = sorted(watch.steps[WARM:], key=lambda step: max(step.ready.values()) - step.begun)
    found = layers(steady[:FASTEST], watch.names, nbytes)
    return profiles.Profile("this model", "", tuple(found))


def seconds(
    texts: Sequence[str],
    step: Any,
    methods: Mapping[str, dict[str, Any]],
    size: int,
    each: int,
    slow: float = 1.0,
) -> dict[str, list[float]]:
    """Return {link: seconds of a step of each method}; nan where only training would tell.

    texts: links as "10 Gbit/s, 50 us"; step: a Profile; each: ranks of a node; slow: how many times
    as long one of the ranks computes.
    """
    return {
        text: list(
            map(
                partial(_one, step, network.ranks(network.given(text), size, each), slow),
                methods,
                methods.values(),
            )
        )
        for text in texts
    }


def _one(step: Any, ranks: network.Ranks, slow: float, name: str, options: dict[str, Any]) -> float:
    if ranks.size == 1:
        return float(step.forward + step.backward)
    if isinstance(options.get("compressor"), Threshold):
        return nan
    measure = (
        partial(
            step_model.step,
            options=options,
            ranks=ranks,
            speed=speeds.Speeds().rate(name, ranks.size),
        )
        if options
        else partial(step_model.plain, schedule="wait_free", ranks=ranks)
    )
    return unequal.step(measure, step, options.get("synchronizer"), ranks.size, slow).seconds
