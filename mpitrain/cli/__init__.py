"""The command `mpitrain`: a table of commands, whose modules are loaded when they are called."""

import importlib
import os
import sys

from mpitrain import __version__, config, errors
from mpitrain.utils import textfile

# command: the module whose main(arguments) -> exit code does it, and what it does
COMMANDS = {
    "launch": ("launcher.main", "run a program on n ranks with this environment's MPI"),
    "submit": ("submit.main", "render a batch script for a site, and submit it"),
    "jobs": ("launcher.jobs", "show the status of a run's ranks; ask it to stop or save"),
    "report": ("reports.report", "summarize a run from its metrics and trace"),
    "trace": ("reports.merge", "merge the traces of all ranks into one timeline"),
    "ckpt": ("inspect", "inspect, clean up, convert and export checkpoints"),
    "doctor": ("doctor.main", "check the installation and suggest fixes"),
    "preflight": ("preflight.main", "find slow nodes in a job"),
    "advise": ("advise.main", "recommend a schedule, compressor or synchronizer for a network"),
    "compare": ("compare.main", "train with several methods; compare loss, bytes and time"),
    "bench": ("bench.main", "benchmark collectives, training steps and checkpoints"),
    "tune": ("tuning.main", "measure this machine to tune algorithm='auto'"),
    "simulate": ("describe.simulate", "predict the time of collectives or of a training step"),
    "draw": ("describe.draw", "draw a collective algorithm, round by round"),
    "prove": ("describe.prove", "verify the collective algorithms symbolically"),
}
# the first command of each group in the help, and the group's heading
HEADINGS = {"launch": "Start a run", "jobs": "Inspect a run", "doctor": "Check a machine",
            "advise": "Make training faster", "simulate": "Study the algorithms"}


def main(argv=None):
    """Run one command and return its exit code: 2, after one line, for a usage error."""
    argv = sys.argv[1:] if argv is None else argv
    try:
        if not argv or argv[0] in ("-h", "--help", "help"):
            print(_usage())
            return 0 if argv else 2
        if argv[0] == "--version":
            print(f"mpitrain {__version__}")
            return 0
        config.check_names(argv[:1], COMMANDS, what="command")
        module, _ = COMMANDS[argv[0]]
        return importlib.import_module(f"{__name__}.{module}").main(argv[1:])
    except errors.UsageError as error:
        print(f"mpitrain: {textfile.shorten(str(error))}", file=sys.stderr)
        return 2
    except ModuleNotFoundError as error:
        print(f"mpitrain {argv[0]} needs {error.name}, which is not installed; "
              "pip install mpi4py mpich torch h5py covers most commands", file=sys.stderr)
        return 2
    except BrokenPipeError:  # nobody reads the output any more: `mpitrain ... | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 141  # as a shell says of a process ended by SIGPIPE


def _usage():
    rows = [(f"\n{HEADINGS[name]}:\n" if name in HEADINGS else "") + f"  {name:<10} {what}"
            for name, (_, what) in COMMANDS.items()]
    return "\n".join(["usage: mpitrain COMMAND ...   (mpitrain COMMAND -h for details)", *rows])
