"""The loss against the bytes of each method, from methods.csv."""

import csv
import re
from collections import defaultdict
from pathlib import Path

from matplotlib.figure import Figure

HERE = Path(__file__).resolve().parent
MARKERS = "osD^vP<X>"
RECOMMENDED = {"int8", "lean_diloco"}  # in the guide
FEWER_RANKS = {"One rank alone": (3.34, ":"), "Dense on two ranks": (3.12, "-.")}  # loss, style
# A label stands to the right of its point. These would collide there, and have offsets in points.
OFFSETS = {
    "asp": (-6, 0),
    "bf16": (3, -6),
    "dense": (-1, -9),
    "diloco(lr=1,momentum=0.3)": (-4, -9),
    "easgd": (-6, 0),
    "fast_sgd": (-8, 3),
    "fp16": (6, 0),
    "gossip('matcha')": (-6, 0),
    "int4": (-6, 0),
    "int8": (8, 3),
    "lasg+top_k": (4, 10),
    "lasg": (6, 6),
    "lean_diloco": (6, -9),
    "lion+majority_vote": (-6, 0),
    "local_sgd": (6, 4),
    "local_sgd(every=100)": (-4, 8),
    "natural": (2, -9),
    "one_bit_adam": (1, 13),
    "one_bit_diloco": (-8, -8),
    "qsgd": (8, -4),
    "scale_com": (1, -9),
    "sign": (-6, 0),
    "signum": (6, -3),
    "signum+majority_vote": (-6, 0),
    "ssp": (6, 3),
    "terngrad": (-6, -4),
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
    axes = figure.add_subplot(xscale="log", xlim=(0.16, 260), ylim=(2.8, 4.3))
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
    for label, (loss, style) in (FEWER_RANKS | {"Dense on four ranks": (dense, "--")}).items():
        axes.axhline(loss, color="0.6", linestyle=style, linewidth=1, label=label, zorder=1)
    axes.xaxis.set_major_formatter("{x:g} %")
    axes.set_xlabel("Bytes sent, relative to dense training")
    axes.set_ylabel("Held-out loss, bits per byte")
    axes.set_title("A small GPT after 200 steps on 4 ranks: lower and further left is better")
    axes.legend(loc="upper right")
    return figure
