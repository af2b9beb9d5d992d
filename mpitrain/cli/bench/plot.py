"""A picture of a benchmark: the median of every contender over the sizes, and the bound."""

from mpitrain.cli.common.format import format_size
from mpitrain.cli.common.plotting import finish, pyplot

OTHERS = {"mpi": "the MPI library itself", "library": "the MPI library, through mpitrain",
          "gloo": "gloo"}


def draw(sheet, path):
    """Write the picture to `path`; its suffix says of what kind."""
    plots = pyplot("--plot")
    figure, axes = plots.subplots(figsize=(8, 5.5), layout="constrained")
    for name in dict.fromkeys(row.name for row in sheet.rows):
        rows = [row for row in sheet.rows if row.name == name]
        sizes = [row.nbytes for row in rows]
        line, = axes.plot(sizes, [row.seconds * 1e6 for row in rows], marker=".",
                          label=OTHERS.get(name, f"mpitrain, {name}"))
        axes.fill_between(sizes, [row.low * 1e6 for row in rows],
                          [row.high * 1e6 for row in rows], alpha=0.2, color=line.get_color())
    bounds = dict.fromkeys((row.nbytes, row.bound * 1e6) for row in sheet.rows if row.bound)
    if bounds:
        axes.plot(*zip(*bounds, strict=True), color="black", linestyle=":",
                  label="bound: as fast as memory and links allow")
    axes.set(xscale="log", yscale="log", xlabel="bytes of the whole buffer",
             ylabel="microseconds a call", title=f"{sheet.benchmark} of {sheet.dtype}")
    shown = list(dict.fromkeys(row.nbytes for row in sheet.rows))
    axes.set_xticks(shown[::-(-len(shown) // 12)], map(format_size, shown[::-(-len(shown) // 12)]))
    axes.minorticks_off()
    axes.legend(fontsize="small")
    finish(figure, path, "Lines: medians of the slowest rank. Shaded: half of the calls lie there. "
           f"{sheet.measured['where']}; {sheet.measured['when']}")
