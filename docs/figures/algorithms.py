"""The messages of three all-reduce algorithms, on two nodes of four ranks."""

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import FancyBboxPatch

BLUE, ORANGE, GREEN = "#1f6fb2", "#c75400", "#2a7f3f"
PER_NODE = 4
RANKS = range(2 * PER_NODE)


def place(rank: int) -> tuple[float, float]:
    node, local_rank = divmod(rank, PER_NODE)
    return local_rank, -1.7 * node


def draw_ranks(axes: Axes, title: str) -> None:
    axes.set(title=title, xlim=(-0.9, 3.9), ylim=(-2.6, 0.9), aspect="equal")
    axes.set_axis_off()
    for node in range(2):
        y = place(node * PER_NODE)[1]
        axes.add_patch(FancyBboxPatch((-0.25, y - 0.3), 3.5, 0.6, "round", color="0.92"))
        axes.text(-0.72, y, f"node {node}", ha="center", va="center", rotation=90, color="0.35")
    circle = {"boxstyle": "circle", "facecolor": "white"}
    for rank in RANKS:
        axes.text(*place(rank), str(rank), ha="center", va="center", bbox=circle, zorder=4)


def send(axes: Axes, source: int, target: int, color: str, style: str, bend: float = 0) -> None:
    shape = {"arrowstyle": style, "connectionstyle": f"arc3,rad={bend}"}
    arrow = {**shape, "color": color, "lw": 1.6, "shrinkA": 9, "shrinkB": 9}
    axes.annotate("", place(target), place(source), arrowprops=arrow)


def add_legend(axes: Axes, labels: dict[str, str]) -> None:
    for color, label in labels.items():
        axes.plot([], color=color, lw=2, label=label)
    axes.legend(loc="upper center", bbox_to_anchor=(0.5, 0.03), frameon=False, handlelength=1)


def draw_ring(axes: Axes) -> None:
    draw_ranks(axes, "Ring")
    for rank in RANKS:
        send(axes, rank, (rank + 1) % len(RANKS), BLUE, "->")
    add_legend(axes, {BLUE: "14 rounds, each with 1/8 of the tensor"})


def draw_doubling(axes: Axes) -> None:
    draw_ranks(axes, "Recursive doubling")
    for rank in RANKS:
        outwards = -0.5 if rank < PER_NODE else 0.5
        for distance, color, bend in (4, ORANGE, 0), (2, GREEN, outwards), (1, BLUE, 0):
            if rank < rank ^ distance:
                send(axes, rank, rank ^ distance, color, "<->", bend)
    colors = enumerate([ORANGE, GREEN, BLUE], 1)
    add_legend(axes, {color: f"round {number}: the whole tensor" for number, color in colors})


def draw_hierarchy(axes: Axes) -> None:
    draw_ranks(axes, "Hierarchy")
    for rank in RANKS:
        if (rank + 1) % PER_NODE:
            send(axes, rank, rank + 1, BLUE, "->")
        else:
            send(axes, rank, rank + 1 - PER_NODE, BLUE, "->", 0.4 if rank < PER_NODE else -0.4)
        if rank < PER_NODE:
            send(axes, rank, rank + PER_NODE, ORANGE, "<->")
    within = "before and after: a ring in each node"
    add_legend(axes, {BLUE: within, ORANGE: "each rank sums 1/4 across nodes"})


def draw() -> Figure:
    figure = Figure(figsize=(9.5, 3.4), facecolor="white", layout="constrained")
    ring, doubling, hierarchy = figure.subplots(1, 3)
    draw_ring(ring)
    draw_doubling(doubling)
    draw_hierarchy(hierarchy)
    return figure
