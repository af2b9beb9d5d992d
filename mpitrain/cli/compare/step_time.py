"""Predicts the step time of each method on a link, with the model of `mpitrain advise`."""

from collections.abc import Mapping, Sequence
from functools import partial
from math import nan

import torch

from mpitrain.cli.advise.calibration import Speeds
from mpitrain.cli.advise.trace_profile import load_profile
from mpitrain.cli.common.method_spec import Options
from mpitrain.cli.compare.methods import split_optimizer
from mpitrain.cli.compare.tasks import Task
from mpitrain.cli.describe.measure import WARMUP, Profiler, layers
from mpitrain.cli.perfmodel.message_cost import encoders
from mpitrain.cli.perfmodel.network import Cluster, make_cluster, parse_links
from mpitrain.cli.perfmodel.profiles import Profile
from mpitrain.cli.perfmodel.step_model import dense_step, method_step, with_straggler
from mpitrain.compressors import Threshold
from mpitrain.synchronizers import LASG

STEPS, FASTEST = 30, 5  # only the fastest steps count, since the others were disturbed


def get_profile(name: str, task: Task) -> Profile:
    """Load the profile `name`, or time the task's model if it is empty."""
    if name:
        return load_profile(name)
    with Profiler(STEPS) as profiler:
        model = task.model(0)
        optimizer = torch.optim.AdamW(model.parameters())
        for step in range(WARMUP + STEPS):
            optimizer.zero_grad()
            task.loss(model, 0, step, 0).backward()
            optimizer.step()
    steps = sorted(profiler.steps[WARMUP:], key=lambda step: max(step.ready.values()) - step.start)
    return Profile(
        "this model", "", tuple(layers(steps[:FASTEST], profiler.names, profiler.nbytes))
    )


def predict(
    links: Sequence[str],
    profile: Profile,
    methods: Mapping[str, Options],
    size: int,
    per_node: int,
    slow: float = 1.0,
) -> dict[str, list[float]]:
    """Return each method's seconds per step, by link; NaN if it depends on the gradients."""

    def seconds(cluster: Cluster, name: str, options: Options) -> float:
        if size == 1:
            return profile.forward + profile.backward
        if any(isinstance(part, Threshold | LASG) for part in options.values()):
            return nan
        step = partial(dense_step, schedule="wait_free", cluster=cluster)
        if options:
            speed = Speeds().rate(split_optimizer(name)[1], *encoders(options, cluster))
            step = partial(method_step, options=options, cluster=cluster, speed=speed)
        return with_straggler(step, profile, options.get("synchronizer"), size, slow).seconds

    clusters = {link: make_cluster(parse_links(link), size, per_node) for link in links}
    return {
        link: [seconds(clusters[link], *method) for method in methods.items()] for link in links
    }
