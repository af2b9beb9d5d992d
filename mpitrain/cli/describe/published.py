"""The clock of a step beside a paper's measurements: how far to believe it.

Measured: samples a second of 8, 16 and 32 GPUs, four on a node, 10 Gbit/s Ethernet, of three models
and three ways to all-reduce: in one bucket after backward (BSP), a bucket for every tensor (WFBP),
and in the buckets of MG-WFBP. Predicted: the profile, the link, and for the third the published
rule with the start-up and rate that were written into its code.

The link has two numbers. For each model they are fitted to the measurements of the two others, the
rate to BSP and the start-up to WFBP, so that nothing is judged by what it was fitted to. The one
that misses by far, BERT-Base on 32 with MG-WFBP, hangs on whether a layer takes longer than the
4.04 ms start-up that their planner believed in: here 4.3 ms, so it makes five buckets; theirs was
as slow as a single one.

Source: Shi et al., IEEE Network 35(3), 2021; HKBU-HPML/ddl-benchmarks at 30de09b,
results/2020-05-29; the planner's constants: mgwfbp/hv_distributed_optimizer.py there.
"""

from typing import NamedTuple

from mpitrain.cli.perfmodel import links, profiles
from mpitrain.cli.perfmodel.timeline import simulate_step
from mpitrain.collectives.machine import Link, Machine
from mpitrain.gradients.bucket_assignment.fusion import published_greedy

METHODS = ("BSP", "WFBP", "MG-WFBP")
BATCH = {"resnet50": 64, "bert_base": 64, "bert_large": 8}
MEASURED = {   # model: {ranks: samples a second of METHODS}
    "resnet50": {8: (1282.3, 1795.7, 1980.6), 16: (2485.1, 3146.8, 3785.0),
                 32: (4921, 5113, 6884)},
    "bert_base": {8: (518.9, 582.3, 611.4), 16: (984.9, 1069.5, 1153.2),
                  32: (1927, 2013, 1926)},
    "bert_large": {8: (28.96, 29.06, 30.04), 16: (54.30, 53.42, 54.26),
                   32: (105.1, 102.0, 105.0)},
}
LINKS = {   # model: start-up of a message in seconds, bytes a second; fitted without this model
    "resnet50": (9.8e-6, 1.139e9), "bert_base": (13.1e-6, 1.159e9),
    "bert_large": (12.9e-6, 1.143e9)}
BELIEVED = {8: (5.2303e-4, 8.5707e-10), 16: (9.0810e-4, 7.3957e-10),
            32: (4.0429e-3, 8.6433e-10)}   # ranks: start-up, seconds a byte, in their planner


class Row(NamedTuple):
    """One number: seconds of a step, predicted and measured."""

    model: str
    ranks: int
    method: str
    predicted: float
    measured: float
    best: float        # predicted with the exact optimum of `fusion`

    @property
    def error(self):
        """By what share the prediction is off."""
        return self.predicted / self.measured - 1


def rows():
    """Return a Row for every number."""
    found = []
    for model, by_ranks in MEASURED.items():
        profile = profiles.read(model)
        for ranks, rates in by_ranks.items():
            price = price_of(LINKS[model], ranks)
            best = simulate_step(profile, "wait_free", price).seconds
            found += [Row(model, ranks, method, seconds(profile, ranks, method, price),
                          ranks * BATCH[model] / rate, best)
                      for method, rate in zip(METHODS, rates, strict=True)]
    return found


def price_of(link, ranks):
    """Return what `simulate_step` pays on this cluster if its network is `link`: see LINKS."""
    start_up, rate = link
    machine = Machine(Link(start_up, 2.2e-10), Link(start_up, 1 / rate), gamma=0.0)
    return links.prices(machine, ranks, links.on_nodes(ranks, 4), "ring")


def seconds(profile, ranks, method, price):
    """Return the predicted seconds of a step."""
    if method == "BSP":
        return simulate_step(profile, "at_end", price).seconds
    ready, nbytes, _ = profile.gradients()
    ends = tuple(range(1, len(nbytes) + 1))
    if method == "MG-WFBP":
        start_up, beta = BELIEVED[ranks]
        ends = published_greedy(ready, nbytes, start_up, lambda size: start_up + beta * size)
    return simulate_step(profile, "wait_free", price, ends).seconds


def table():
    """Return what `mpitrain simulate step --published` prints."""
    found = rows()
    lines = ["ms per step on 10 Gbit/s Ethernet, four GPUs per node, with link parameters fitted",
             "to the two other models; best: predicted for the optimal bucket assignment", "",
             f"{'model':12} {'ranks':>5}  {'method':8} {'predicted':>10} {'published':>10} "
             f"{'error':>8} {'best':>8}"]
    lines += [f"{row.model:12} {row.ranks:5}  {row.method:8} {1e3 * row.predicted:10.1f} "
              f"{1e3 * row.measured:10.1f} {100 * row.error:+7.1f}% {1e3 * row.best:8.1f}"
              for row in found]
    inside = sum(abs(row.error) <= 0.10 for row in found)
    return "\n".join([*lines, "", f"{inside} of {len(found)} within 10 %"])
