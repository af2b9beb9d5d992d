"""The loss against the bytes of each method, from methods.csv."""

import csv
import re
from collections import defaultdict
from pathlib import Path

from matplotlib.figure import Figure

HERE = Path(__file__).resolve().parent
MARKERS = "osD^vP<X>"
RECOMMENDED = {"int8", "int4", "one_bit_adam", "local_sgd", "fast_sgd"}  # in the guide
# A label stands to the right of its point. These would collide there, and have offsets in points.
OFFSETS = {
    "asp": (-6, 0),
    "bf16": (3, 7),
    "dense": (-1, -9),
    "easgd": (-6, 0),
    "fp16": (-6, -3),
    "gossip('matcha')": (-4, -6),
    "int4": (-6, 3),
    "int8": (4, 5),
    "lasg+top_k": (4, 8),
    "lion": (6, -4),
    "local_sgd": (-2, 9),
    "local_sgd(every=100)": (6, 4),
    "one_bit_adam": (-6, -1),
    "scale_com": (-6, 0),
    "sign": (-6, 0),
    "signum": (-4, 5),
    "signum+majority_vote": (-6, 0),
    "ssp": (-6, 0),
    "stale": (6, 4),
    "terngrad": (-6, -1),
    "threshold": (-6, 0),
}


def shorten(method: str) -> str:
    """Drop the arguments that are not needed to tell the methods apart."""
    return re.sub(r"\((betas|momentum|start|warmup)=[^+]*", "", method)


def draw() -> Figure:
    """Return a scatter plot with a marker for each family and a label for each point."""
    rows = list(csv.DictReader((HERE / "methods.csv").read_text().splitlines()))
    families, labels = defaultdict(list), defaultdict(list)
    for row in rows:
        point = float(row["percent_of_dense_bytes"]), float(row["loss"])
        families[row["family"]].append(point)
        labels[point].append(shorten(row["method"]))

    figure = Figure(figsize=(10, 8.5), facecolor="white", layout="constrained")
    axes = figure.add_subplot(xscale="log", xlim=(0.16, 200), ylim=(2.93, 4.22))
    for (family, points), marker in zip(families.items(), MARKERS, strict=True):
        axes.scatter(*zip(*points, strict=True), marker=marker, label=family, zorder=2)
    for point, names in labels.items():
        offset = OFFSETS.get(names[0], (6, 0))
        align = "left" if offset[0] > 0 else "right"
        text = axes.annotate(
            ", ".join(names), point, offset, textcoords="offset points", ha=align, va="center"
        )
        text.set(**{"weight": "bold"} if RECOMMENDED & set(names) else {"color": "0.45"})
    x, y = zip(*(point for point in labels if RECOMMENDED & set(labels[point])), strict=True)
    axes.scatter(x, y, s=260, color="gold", label="Try these first", zorder=1.5)
    dense = next(float(row["loss"]) for row in rows if row["method"] == "dense")
    axes.axhspan(dense - 0.1, dense + 0.1, color="0.93", label="Within the noise of dense")
    axes.xaxis.set_major_formatter("{x:g} %")
    axes.set_xlabel("Bytes sent, relative to dense training")
    axes.set_ylabel("Held-out loss, bits per byte")
    axes.set_title("A small GPT after 200 steps on 4 ranks: lower and further left is better")
    axes.legend(loc="upper right")
    return figure
