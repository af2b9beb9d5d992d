"""A schematic timeline of a step, without and with overlap."""

from matplotlib.figure import Figure

FORWARD, BACKWARD, SEND, UPDATE = 2.0, 1.3, 1.1, 1.0  # BACKWARD and SEND are per bucket
BUCKETS = range(3)


def draw() -> Figure:
    """Return the two timelines."""
    figure = Figure(figsize=(9, 2.8), layout="constrained")
    ready = [FORWARD + (i + 1) * BACKWARD for i in BUCKETS]
    schedules = {
        'Without overlap: schedule="at_end"': [ready[-1] + i * SEND for i in BUCKETS],
        'With overlap: schedule="wait_free"': ready,
    }
    for axes, (title, sends) in zip(figure.subplots(2), schedules.items(), strict=True):
        spans = [
            *(("Network", sends[i], SEND, f"bucket {i + 1}", "#fde6cc") for i in BUCKETS),
            ("Compute", 0, FORWARD, "forward", "#eeeeee"),
            *(("Compute", ready[i], -BACKWARD, f"backward {i + 1}", "#dbe9f6") for i in BUCKETS),
            ("Compute", sends[-1] + SEND, UPDATE, "update", "#eeeeee"),
        ]
        for row, start, length, label, color in spans:
            bar = axes.barh(row, length, left=start, color=color, edgecolor="#555555")
            axes.bar_label(bar, [label], label_type="center")
        axes.set(xlim=(-0.05, 10.3), xticks=[], frame_on=False)
        axes.set_title(title, loc="left", fontsize=10, fontweight="bold")
        axes.tick_params(length=0)
    figure.supxlabel("Time (schematic) →", fontsize=10)
    return figure
