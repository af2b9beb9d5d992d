"""One collective, many sizes: what `mpitrain bench all_reduce` does in every rank."""

import shlex

from mpitrain import config
from mpitrain.cli.bench import contenders, limits, measure, options, pair, peers, report
from mpitrain.cli.bench.provenance import provenance
from mpitrain.cli.common import plotting
from mpitrain.errors import UsageError


def check(argv):
    """Return the options; raises UsageError for what can be seen to be wrong without ranks."""
    chosen = options.parse(argv)
    if chosen.plot:
        plotting.pyplot("--plot", chosen.plot)  # before anything is measured
    return chosen


def main(argv):
    """Run the benchmark; rank 0 prints. Collective; returns the exit code."""
    chosen = check(argv)
    if chosen.executor:
        config.prefer("EXECUTOR", chosen.executor)
    import mpitrain

    comm = mpitrain.init(device_backend=None if chosen.device == "gpu" else "mpi")
    if comm.size < 2:
        raise UsageError("a benchmark of communication takes at least 2 ranks: give -n 2")
    if chosen.device == "gpu" and comm.device.type == "cpu":
        raise UsageError("--device=gpu: torch sees no GPU on this node; leave it out")
    sheet = report.Sheet(chosen.benchmark, chosen.dtype,
                         provenance(comm, ["mpitrain", "bench", *map(shlex.quote, argv)]),
                         chosen.before)
    printer = report.FORMATS[chosen.format](sheet) if comm.rank == 0 else None
    gauges = limits.gauges(comm)
    for nbytes in chosen.sizes:
        rows = one_size(comm, chosen, nbytes, gauges, sheet)
        if printer:
            printer.add(rows)
    if printer:
        printer.end()
    if chosen.plot and comm.rank == 0:
        from mpitrain.cli.bench import plot

        plot.draw(sheet, chosen.plot)
    for gauge in gauges:
        gauge.close()
    peers.end(comm)
    mpitrain.shutdown()
    return 0


def one_size(comm, chosen, nbytes, gauges, sheet):
    """Measure every contender with `nbytes`; return the rows, also kept in `sheet`. Collective."""
    if chosen.benchmark == "p2p":
        task, ours, peer = pair.task(comm, nbytes, chosen.dtype), pair.ours, pair.peer
    else:
        task = contenders.Task(comm, chosen.benchmark, nbytes, chosen.dtype,
                               chosen.device == "gpu")
        task.rewrite = contenders.MAPPED in chosen.algorithms
        ours, peer = contenders.ours, peers.peer
    rivals = list(chosen.peers)
    if "library" in rivals and "mpi" not in rivals:
        rivals.append("mpi")  # the same library called directly
    wanted = [(ours, name) for name in chosen.algorithms]
    wanted += [(ours if name == "library" else peer, name) for name in rivals]
    entered = []
    for make, name in {name: (make, name) for make, name in wanted}.values():
        try:
            entered.append(make(task, name))
        except UsageError as reason:
            sheet.leave_out(name, str(reason))
    if not entered:
        raise UsageError("nothing to measure: " + "; ".join(
            f"{name}: {reason}" for name, reason in sheet.left_out.items()))
    copy = (limits.Staged if task.on_device else limits.Copy)(comm, task.nbytes)
    gauges = [copy, *gauges]
    samples = measure.interleaved(comm, entered, chosen.pairs, gauges)
    return sheet.add(comm, task, [entry.name for entry in entered], samples,
                     {gauge.name: gauge.nbytes for gauge in gauges}, gauges[1].cores(chosen.pairs))
