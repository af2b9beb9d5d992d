"""Held-out loss against seconds, from the runs of tests/cluster/time_to_loss.py.

Run this file for the table of docs/performance.md.
"""

import csv
import math
from collections import defaultdict
from itertools import pairwise
from pathlib import Path
from statistics import median

import numpy
from matplotlib.figure import Figure

STEPS = 240  # the target is plain DDP's loss after so many
SEEDS = 1, 2, 3  # the pilot's is 0
LINKS = 10, 1  # Gbit/s of the real setting
RUNS = Path(__file__).with_suffix(".csv")
STYLES = {  # by `family`
    "limit": ("Limit: free communication", "#000000"),
    "none": ("One rank alone", "#000000"),
    "optimizer": ("mpitrain, one-bit DiLoCo", "#0072b2"),
    "overlap": ("The same with overlap", "#56b4e9"),
    "gloo:local_sgd": ("DDP, post-local SGD", "#d55e00"),
    "gloo:power_sgd": ("DDP, PowerSGD", "#009e73"),
    "gloo:fp16": ("DDP, fp16", "#cc79a7"),
    "gloo:dense": ("DDP", "#888888"),
}
Curve = list[dict[str, float]]


def family(contender: str) -> str:
    return "overlap" if "overlap" in contender else next(filter(contender.startswith, STYLES))


def reach(curve: Curve, target: float, unit: str = "seconds") -> float:
    """Return when `curve` first reaches the loss `target`, interpolated; infinity if never."""
    for before, after in pairwise(curve):
        if after["loss"] <= target:
            share = (before["loss"] - target) / (before["loss"] - after["loss"])
            return before[unit] + share * (after[unit] - before[unit])
    return math.inf


def read(path: Path, link: int) -> dict[str, list[Curve]]:
    """Return each contender's curves by seed. The limit has DDP's losses at the times of "none"."""
    runs: dict[str, list[Curve]] = defaultdict(lambda: [[] for _ in SEEDS])
    for row in csv.DictReader(path.read_text().splitlines()):
        if int(row["link"]) == link and int(row["seed"]) in SEEDS:
            point = {key: float(row[key]) for key in ("step", "seconds", "loss")}
            runs[row["contender"]][SEEDS.index(int(row["seed"]))].append(point)
    runs["limit"] = [
        [timed | {"loss": point["loss"]} for point, timed in zip(dense, alone, strict=False)]
        for dense, alone in zip(runs["gloo:dense"], runs["none"], strict=True)
    ]
    return runs


def table(path: Path = RUNS) -> str:
    """Return each seed's seconds and steps to the target, and the median ratio to the limit."""
    lines = []
    for link in LINKS:
        runs = read(path, link)
        targets = [curve[-1]["loss"] for curve in runs["limit"]]
        limits = list(map(reach, runs["limit"], targets))
        lines.append(f"as at {link} Gbit/s, to losses of {targets}")
        for name, curves in runs.items():
            seconds = numpy.array(list(map(reach, curves, targets)))
            steps = numpy.round(list(map(reach, curves, targets, ["step"] * len(SEEDS))))
            ratio = median(seconds / limits)
            lines.append(f"  {name}: {seconds.round(1)} s, {steps} steps, {ratio:.2f} x the limit")
    return "\n".join(lines)


def draw() -> Figure:
    """Return a panel for each link, with a line for each seed that ends at DDP's loss."""
    figure = Figure(figsize=(9, 3.6), layout="constrained")
    panels = figure.subplots(1, len(LINKS), sharey=True)
    for axes, link in zip(panels, LINKS, strict=True):
        runs = read(RUNS, link)
        for prefix, (label, color) in STYLES.items():
            curves = next(runs[name] for name in runs if family(name) == prefix)
            line = {"limit": "--", "none": ":"}.get(prefix, "-")
            for curve in curves:
                points = ([point[key] for point in curve] for key in ("seconds", "loss"))
                (drawn,) = axes.semilogx(*points, line, color=color, linewidth=1)
            drawn.set_label(label)
        axes.set_title(f"Link scaled to GPT-2 on an A800 at {link} Gbit/s", fontsize=10)
        axes.set_xlabel("Seconds (logarithmic)")
        axes.xaxis.set_major_formatter("{x:g}")
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("Held-out loss, nats per byte")
    handles = panels[0].get_legend_handles_labels()
    figure.legend(*handles, loc="outside lower center", ncols=4, frameon=False)
    return figure


if __name__ == "__main__":
    print(table())
