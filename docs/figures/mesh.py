"""Local steps on a (replicate, shard) mesh of 2 x 3 ranks, and the same ranks over time."""

from matplotlib.axes import Axes
from matplotlib.figure import Figure

SHARDS = "ABC"
STEPS_PER_ROUND = 4
WITHIN, BETWEEN = "#1f6fb2", "#c75400"
Point = tuple[float, float]


def label(axes: Axes, x: float, y: float, text: str, color: str = "black", box: str = "") -> None:
    frame = {"boxstyle": "round,pad=0.5", "facecolor": box, "edgecolor": "none"} if box else None
    axes.text(x, y, text, ha="center", va="center", color=color, bbox=frame)


def arrow(axes: Axes, start: Point, end: Point, color: str) -> None:
    axes.annotate("", start, end, arrowprops={"arrowstyle": "<->", "color": color, "lw": 2})


def draw_mesh(axes: Axes) -> None:
    axes.set(title="The mesh: 2 replicas of 3 shards", xlim=(-1.1, 2.5))
    for replica in range(2):
        label(axes, -0.75, replica, f"replica {replica}\n(node {replica})")
        for shard, name in enumerate(SHARDS):
            rank = replica * len(SHARDS) + shard
            label(axes, shard, replica, f"rank {rank}\nshard {name}", box="0.9")
            if shard:
                arrow(axes, (shard - 0.68, replica), (shard - 0.32, replica), WITHIN)
    for shard in range(len(SHARDS)):
        arrow(axes, (shard, 0.22), (shard, 0.78), BETWEEN)


def draw_rounds(axes: Axes) -> None:
    axes.set(title=f"Their steps with every={STEPS_PER_ROUND}", xlim=(-0.7, 9.7))
    for number in range(2):
        left = number * (STEPS_PER_ROUND + 1)
        for step in range(STEPS_PER_ROUND):
            for replica in range(2):
                text = str(number * STEPS_PER_ROUND + step + 1)
                label(axes, left + step, replica, text, "white", WITHIN)
        label(axes, left + (STEPS_PER_ROUND - 1) / 2, 0.5, f"round {number + 1}")
        arrow(axes, (left + STEPS_PER_ROUND, 0), (left + STEPS_PER_ROUND, 1), BETWEEN)


def draw() -> Figure:
    figure = Figure(figsize=(8.5, 3), facecolor="white", layout="constrained")
    mesh, rounds = figure.subplots(1, 2, subplot_kw={"ylim": (1.35, -0.35)})
    draw_mesh(mesh)
    draw_rounds(rounds)
    mesh.set_axis_off()
    rounds.set_axis_off()
    within = "Every step: FSDP2 gathers weights and reduces gradients within a replica"
    between = "Once per round: mpitrain averages each shard between the replicas"
    mesh.plot([], color=WITHIN, lw=2, label=within)
    mesh.plot([], color=BETWEEN, lw=2, label=between)
    figure.legend(loc="outside lower center", frameon=False)
    return figure
