"""Overlap and tensor fusion on a timeline, from the simulator behind `mpitrain simulate step`.

The model and the network are invented, so that a message's latency is wide enough to be seen.
"""

from itertools import pairwise

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from mpitrain.cli.describe import bars
from mpitrain.cli.perfmodel.profiles import Layer, Profile
from mpitrain.cli.perfmodel.timeline import best_ends

LAYERS, NBYTES = 9, 1 << 20  # each layer has one gradient
FORWARD, BACKWARD, TRANSFER = 1.0, 2.0, 2.0  # milliseconds for a layer
LATENCY = 1.5  # milliseconds for an all-reduce of any size
COLORS = {
    "backward": "#b9d5ee",
    "next forward": "#eeeeee",
    "latency of a message": "#c8641e",
    "all-reduce": "#fde6cc",
    "reduce-scatter": "#fbf3b9",
    "all-gather": "#d3ebcd",
}


def price(collective: str, nbytes: float) -> float:
    """Return the milliseconds of a collective. The two halves of an all-reduce cost the same."""
    return (LATENCY + TRANSFER * nbytes / NBYTES) / (1 if collective == "all_reduce" else 2)


def model(counts: list[int]) -> Profile:
    """Return the model, with so many neighbouring layers merged, from the input on."""
    layers = (Layer("", n * NBYTES, n * FORWARD, n * BACKWARD) for n in counts)
    return Profile("example", "invented", tuple(layers))


def box(axes: Axes, row: str, start: float, end: float, kind: str, label: str = "") -> None:
    bar = axes.barh(row, end - start, left=start, color=COLORS[kind], edgecolor="#555555", lw=0.6)
    axes.bar_label(bar, [label], label_type="center", fontsize=8.5)


def timeline(axes: Axes, schedule: str, ends: tuple[int, ...]) -> float:
    """Draw a step whose buckets end after so many gradients, and return its milliseconds."""
    buckets = [range(LAYERS - a, LAYERS - b, -1) for a, b in pairwise((0, *ends))][::-1]
    layers_of = dict(zip(bars.DIGITS, buckets, strict=False))
    rows = bars.bars(model([len(bucket) for bucket in buckets]), schedule, price)
    computing = rows.pop("computing")
    for kind, spans in rows.items():
        for digit, start, end in spans:
            layers = layers_of[digit]
            label = f"{layers[-1]}-{layers[0]}" if len(layers) > 1 else str(layers[0])
            begun = start + price(kind.replace("-", "_"), 0)
            box(axes, "Network", start, begun, "latency of a message")
            box(axes, "Network", begun, end, kind, label)
    for index, (digit, start, _) in enumerate(computing):
        is_backward = index < len(buckets)
        kind, length = ("backward", BACKWARD) if is_backward else ("next forward", FORWARD)
        for place, layer in enumerate(sorted(layers_of[digit], reverse=is_backward)):
            left = start + place * length
            box(axes, "Compute", left, left + length, kind, str(layer))
    return computing[-1][2]


def draw() -> Figure:
    """Return the four timelines."""
    unfused = model([1] * LAYERS)
    cases = [
        ("No overlap, one bucket", "at_end", (LAYERS,)),
        ("Overlap, one message per tensor", "wait_free", tuple(range(1, LAYERS + 1))),
        ("Overlap and fusion", "wait_free", best_ends(unfused, "wait_free", price)),
        ("Overlap with the next forward too", "dear", best_ends(unfused, "dear", price)),
    ]
    figure = Figure(figsize=(10, 5.6), layout="constrained")
    for axes, (title, schedule, ends) in zip(figure.subplots(4, sharex=True), cases, strict=True):
        total = timeline(axes, schedule, ends)
        axes.text(total + 0.5, "Compute", f"{total:.1f} ms", va="center", fontweight="bold")
        axes.set_title(f'{title}: schedule="{schedule}"', loc="left", size=10, weight="bold")
        axes.set(xlim=(-0.1, 50), xticks=[], frame_on=False)
        axes.tick_params(length=0)
    axes.set_xlabel("Time (simulated) →")
    handles = [Patch(fc=color, ec="#555555", label=kind) for kind, color in COLORS.items()]
    figure.legend(handles=handles, loc="outside lower center", ncols=6, frameon=False, fontsize=9)
    return figure
