"""The command `mpitrain tune`: options, then measuring in ranks, then writing."""

import os
import shlex
from pathlib import Path

from mpitrain import config
from mpitrain.cli.bench.provenance import provenance
from mpitrain.cli.common.args import Parser, parse_names, parse_sizes
from mpitrain.cli.launcher.ranks import in_ranks, with_ranks
from mpitrain.cli.transports import selection
from mpitrain.cli.transports.launcher import TrialLauncher
from mpitrain.cli.tuning import openmpi
from mpitrain.collectives import TABLE
from mpitrain.collectives.measured import LINKS
from mpitrain.comm import table
from mpitrain.errors import UsageError


def main(argv):
    """Export an existing table, or start ranks that measure one; return the exit code."""
    chosen = check(argv)
    if chosen.table:
        export(table.read(chosen.table), chosen.export_openmpi)
        return 0
    if not in_ranks() and selection.has_cuda_driver():
        argv = [*try_transports(chosen.ranks or "2"), *argv]
    return with_ranks("mpitrain.tuning", argv, check, run)


def try_transports(ranks):
    """Try the GPU transports over MPI; return the options that turn the fastest on."""
    launcher = TrialLauncher(ranks, directory="." if os.access(".", os.W_OK) else None)
    passed = selection.try_over_mpi(launcher, lambda text: print(text, flush=True))
    if not passed:
        return []
    best = selection.fastest(passed)
    # Stream waits let the host run ahead, which no timing of one collective shows. They serve the
    # jobs that a faster transport does not cover.
    waits = [result for result in passed if result.transport == selection.STREAM_WAITS]
    used = waits[0] if waits and best.transport == selection.HOST_STAGING else best
    print(f"jobs like this one use {used.transport} where they do not use NCCL", flush=True)
    return [flag for result in (best, *waits) for flag in selection.tune_flags(result)]


def check(argv):
    """Return the options; raises UsageError for what can be seen to be wrong without ranks."""
    parser = Parser(prog="mpitrain tune", allow_abbrev=False, description="Time the collective "
                    "algorithms on this machine, and write the table that algorithm='auto' uses.")
    add = parser.add_argument
    add("-n", "--ranks", help="ranks to launch when not inside a job (default: 2)")
    add("--output", help="where to write the table (default: a per-user file for this MPI and "
        "type of host, which later runs use automatically)")
    add("--sizes", default="8..64M:8", help="bytes, as for mpitrain bench")
    add("--collectives", default=",".join(TABLE), help="a list with commas (default: all)")
    add("--pairs", type=int, default=15, help="rounds in which each algorithm is timed once")
    add("--export-openmpi", help="also write Open MPI's rules file (coll_tuned_dynamic_rules)")
    add("--table", help="measure nothing: export this table, with --export-openmpi")
    add("--aware", default="", help="links on which MPI is CUDA-aware: intra, inter; detected "
        "automatically if this command launches the ranks")
    add("--mapped", action="store_true", help="the ranks of a node can map each other's device "
        "memory; detected like --aware")
    add("--gates", action="store_true", help="CUDA streams can wait for the host; detected like "
        "--aware")
    chosen = parser.parse(argv)
    chosen.sizes = sorted(parse_sizes(chosen.sizes))
    chosen.collectives = parse_names("collective", chosen.collectives, TABLE)
    chosen.aware = parse_names("link", chosen.aware, LINKS) if chosen.aware else []
    if chosen.pairs < 6:
        raise UsageError(f"--pairs={chosen.pairs}: fewer than 6 give no 95 % interval")
    if chosen.table and not chosen.export_openmpi:
        raise UsageError("--table without --export-openmpi FILE: nothing to do")
    return chosen


def run(argv):
    """Measure and write. Collective; returns the exit code."""
    chosen = check(argv)
    config.prefer("TABLE", "none")
    config.prefer("ALLOW_CPU", "1")
    import mpitrain

    comm = mpitrain.init(device_backend="mpi")
    from mpitrain.cli.tuning import machine, search  # after init: importing MPI would start it

    if comm.size < 2:
        raise UsageError("tuning takes at least 2 ranks: give -n 2")

    def tell(text):
        if comm.rank == 0:
            print(text, flush=True)

    measured, notes = machine.measure(comm)
    tell(f"intra {measured.intra}, inter {measured.inter}, gamma {measured.gamma:.3g} s/byte")
    found = {name: search.best(comm, name, chosen.sizes, chosen.pairs, measured, tell)
             for name in chosen.collectives}
    about = provenance(comm, ["mpitrain", "tune", *map(shlex.quote, argv)])
    about["where"] = "; ".join([about["where"], *notes])
    if comm.rank == 0:
        setup = {"aware_with": table.mpi_setup()} if chosen.aware or chosen.mapped else {}
        save({**table.document(about, measured, found), "aware": chosen.aware,
              "mapped": chosen.mapped, "gates": chosen.gates, **setup}, chosen)
    mpitrain.shutdown()
    return 0


def save(written, chosen):
    """Write the table and what was asked for beside it; say where."""
    from mpi4py import MPI

    place = Path(chosen.output) if chosen.output else table.usual_place(
        config.environment(), MPI.get_vendor()[0])
    table.write(place, written)
    print(f"written to {place}"
          + (f"; use it with MPITRAIN_TABLE={place}" if chosen.output else ""), flush=True)
    if chosen.export_openmpi:
        export(table.read(place), chosen.export_openmpi)


def export(measured, path):
    """Write Open MPI's rules file and say how it is used."""
    try:
        Path(path).write_text(openmpi.rules(measured))
    except OSError as error:
        raise UsageError(f"--export-openmpi={path!r}: {error.strerror}") from None
    print(f"export OMPI_MCA_coll_tuned_use_dynamic_rules=1\n"
          f"export OMPI_MCA_coll_tuned_dynamic_rules_filename={Path(path).absolute()}", flush=True)
