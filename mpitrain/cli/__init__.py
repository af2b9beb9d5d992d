"""The command `mpitrain`: a table of commands, whose modules are loaded when they are called."""

import importlib
import os
import sys

from mpitrain import __version__, config, errors

# command: the module whose main(arguments) -> exit code does it, and what it does
COMMANDS = {
    "advise": ("advise.main", "say which method pays on your network, or none"),
    "bench": ("bench.main", "time collectives against their bound and other libraries"),
    "ckpt": ("inspect", "look at checkpoints, tidy, convert, export them"),
    "compare": ("compare.main", "train with each method: loss, accuracy, bytes, time"),
    "doctor": ("doctor.main", "check this environment: what is wrong, what to do"),
    "jobs": ("launcher.jobs", "say what a run's ranks did last; ask it to stop or save"),
    "trace": ("reports.merge", "put the ranks' traces into one file, on one clock"),
    "report": ("reports.report", "tell what came of a run, from the files it left"),
    "tune": ("tuning.main", "measure this machine, for algorithm='auto' to use"),
    "prove": ("describe.prove", "prove the collectives on symbols, for any ranks"),
    "draw": ("describe.draw", "draw what a collective moves, round by round"),
    "simulate": ("describe.simulate", "say what collectives, or a step, cost elsewhere"),
    "submit": ("submit.main", "render a batch script for a site, and submit it"),
    "preflight": ("preflight.main", "compare the nodes of a job; name the slow ones"),
    "launch": ("launcher.main", "start a program on n ranks of this environment's MPI"),
}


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
        print(f"mpitrain: {error}", file=sys.stderr)
        return 2
    except ModuleNotFoundError as error:
        print(f"mpitrain {argv[0]} needs {error.name}, which is not installed: pip install "
              "'mpitrain[mpich,train]'", file=sys.stderr)
        return 2
    except BrokenPipeError:  # nobody reads the output any more: `mpitrain ... | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 141  # as a shell says of a process ended by SIGPIPE


def _usage():
    rows = [f"  {name:<10} {what}" for name, (_, what) in COMMANDS.items()]
    return "\n".join(["usage: mpitrain COMMAND ...   (mpitrain COMMAND -h tells more)", *rows])
