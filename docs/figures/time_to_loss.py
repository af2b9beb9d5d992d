"""The time to the target loss, from the runs of tests/bench_finetune.sh in time_to_loss.csv."""

import csv
from collections import defaultdict
from pathlib import Path
from statistics import median

from matplotlib.figure import Figure

LINKS = {"1gbit": "1 Gbit/s", "100mbit": "100 Mbit/s"}
NAMES = {
    "optimizer:int8": "mpitrain, int8",
    "optimizer:power_sgd(rank=16,warmup=0)": "mpitrain, PowerSGD",
    "gloo:power_sgd(rank=16)": "DDP, PowerSGD hook",
    "gloo:fp16": "DDP, fp16 hook",
    "gloo:dense": "DDP",
}
PILOT_SEED = "0"


def read_seconds(link: str) -> dict[str, list[float]]:
    """Return the seconds of each contender's runs on `link`, without the pilot."""
    seconds = defaultdict(list)
    for row in csv.DictReader(Path(__file__).with_suffix(".csv").read_text().splitlines()):
        if row["link"] == link and row["seed"] != PILOT_SEED:
            seconds[NAMES[row["contender"]]].append(float(row["seconds"]))
    return seconds


def draw() -> Figure:
    """Return a panel for each link, with a bar for the median and a dot for each seed."""
    figure = Figure(figsize=(9, 2.4), layout="constrained")
    for axes, (link, title) in zip(figure.subplots(1, 2), LINKS.items(), strict=True):
        for name, runs in read_seconds(link).items():
            axes.barh(name, median(runs), color="#5b9bd5" if "mpitrain" in name else "#cccccc")
            axes.plot(runs, [name] * len(runs), ".", color="#333333")
            text = f"{median(runs):.1f}"
            axes.annotate(text, (max(runs), name), (7, -3), textcoords="offset points")
        axes.set_title(title, fontsize=10, fontweight="bold")
        axes.margins(x=0.2)
        axes.invert_yaxis()
        axes.spines[["top", "right"]].set_visible(False)
    label = "Seconds to fine-tune distilgpt2 to the same loss (bar: median, dot: one seed)"
    figure.supxlabel(label, fontsize=10)
    return figure
