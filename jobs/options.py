"""The options of train_text, and the command line that says them again. Not the package's options:
those are keyword arguments, see `mpitrain.config`.
"""

import argparse
import dataclasses
import os
import shlex
import sys

from mpitrain.cli.common import method_spec
from mpitrain.config import check_names
from mpitrain.errors import UsageError
from mpitrain.synchronizers import DiLoCo, LocalSGD

ROUND_STEPS = 25
NOT_SHARED = {
    "--out": "its directory holds the checkpoints and metrics",
    "--fresh": "every job continues the run",
    "--steps": "--samples is its length",
    "--log-every": "it logs every round",
    **dict.fromkeys(("--save-every", "--snapshot-every", "--snapshot-dir"), "it keeps every round"),
}


class Parser(argparse.ArgumentParser):
    """argparse, but a wrong option is a UsageError: one line, and the same on every rank."""

    def error(self, message):
        raise UsageError(message)


def parser():
    """Return the parser: every option with its help."""
    options = Parser(prog="train_text.py", allow_abbrev=False, description="Train a byte-level GPT "
                     "on text. Every default is right for a first run.")
    add = options.add_argument
    add("--data", default="", metavar="PATH", help="a text or JSON Lines file, or a folder; "
        "default: the language reference inside this Python")
    add("--encoding", default="", help="encoding of all files of --data, such as cp1252 or "
        "utf-16; default: UTF-8")
    add("--out", default="", metavar="DIR", help="directory for checkpoints and metrics.jsonl; "
        "resumes if it holds a checkpoint; default: a new one in runs/")
    add("--fresh", action="store_true", help="refuse an --out that holds checkpoints")
    add("--steps", type=at_least(1), default=600, help="total training steps (%(default)s)")
    # Many small steps at a high rate learn most from as many bytes: where 32 windows a step reach
    # 2.64 bits per byte, 8 reach 1.93. Fewer would be too short beside their communication.
    add("--batch", type=at_least(1), default=8, help="windows per rank and step (%(default)s)")
    add("--context", type=at_least(2), default=128, help="bytes per window (%(default)s)")
    add("--layers", type=at_least(1), default=4, help="blocks of the model (%(default)s)")
    add("--width", type=at_least(2), default=128, help="features per position (%(default)s)")
    add("--heads", type=at_least(1), default=4, help="attention heads (%(default)s)")
    add("--lr", type=positive, default=0.01, help="peak learning rate of a new run (%(default)s); "
        "lower it for wider models, and if the loss diverges")
    add("--beta1", type=fraction, default=0.9, help="AdamW's momentum in a new run (%(default)s)")
    add("--seed", type=at_least(0), default=1, help="seed of weights and data order (%(default)s)")
    add("--save-every", type=at_least(1), metavar="STEPS", help="steps per checkpoint; default: an "
        "interval computed from the time a save takes")
    add("--snapshot-every", type=at_least(1), metavar="STEPS", help="steps per node-local "
        "snapshot, for mpitrain launch --max-restarts; default: none")
    add("--snapshot-dir", default="/dev/shm", metavar="DIR", help="directory for snapshots, in "
        "each node's memory or on its disk (%(default)s)")
    add("--time-limit", type=positive, metavar="SECONDS", help="save and stop before this much "
        "time has passed; default: the batch job's limit")
    add("--eval-every", type=at_least(1), default=200, help="steps per validation (%(default)s)")
    add("--log-every", type=at_least(1), default=10, help="steps per progress line (%(default)s)")
    add("--workers", type=at_least(0), default=0, help="processes per rank that read data; for "
        "data that is slow to read (%(default)s)")
    add("--schedule", default="auto", help="when gradients are reduced: auto, at_end, wait_free, "
        "priority, dear; at_end may be faster where ranks fill all cores (%(default)s)")
    add("--bucket-bytes", type=bytes_or_auto, default="auto", metavar="N",
        help="size of a gradient bucket (%(default)s)")
    add("--method", default="dense", help="compressor and synchronizer: int8, lean_diloco "
        "and others, joined by +; see mpitrain compare (%(default)s)")
    add("--trace", default="", metavar="DIR", help="write a trace to this directory; see mpitrain "
        "trace and mpitrain report")
    add("--shared-run", default="", metavar="DIR", help="train one model with all jobs that name "
        f"this directory; they average it every {ROUND_STEPS} steps, or as --method "
        "local_sgd(every=N) or diloco says")
    add("--samples", type=at_least(1), default=32_000, help="windows that all jobs of a "
        "--shared-run train on together (%(default)s)")
    return options


def options(argv=None, quiet=False):
    """Return the options in `argv`, default the command line's. Raises UsageError.

    quiet: leave --help to another rank.
    """
    all_options = parser()
    argv = sys.argv[1:] if argv is None else argv
    if quiet and {"-h", "--help"} & set(argv):
        raise SystemExit(0)
    args, unknown = all_options.parse_known_args(argv)
    known = [name for action in all_options._actions for name in action.option_strings]
    check_names([word.partition("=")[0] for word in unknown], known)
    given = {word.partition("=")[0] for word in argv}
    if given & {"--samples", "--shared-run"} and not args.shared_run:
        raise UsageError("a shared run needs a directory: give --shared-run DIR, or for a single "
                         "job --steps instead of --samples")
    for name, reason in NOT_SHARED.items():
        if args.shared_run and name in given:
            raise UsageError(f"{name} does not apply to a --shared-run: {reason}; leave it out")
    return args


def method_options(method, run=None):
    """Return the compressor and synchronizer that --method names, as `mpitrain compare` does.

    run: the SharedRun between whose jobs they work.
    """
    chosen = method_spec.options(method)
    if run is None:
        return chosen
    synchronizer = chosen.get("synchronizer", LocalSGD(every=ROUND_STEPS))
    if not isinstance(synchronizer, LocalSGD | DiLoCo) or synchronizer.between != "ranks":
        raise UsageError(f"--method {method!r} does not apply to a --shared-run: give local_sgd or "
                         "diloco without `between`, a compressor, or both")
    return {**chosen, "synchronizer": dataclasses.replace(synchronizer, between=run)}


def command_line(args, size, out):
    """Return the shell command that goes on with this run, saved in `out`, on `size` ranks."""
    python = sys.executable
    if python.startswith(os.getcwd() + os.sep):
        python = os.path.relpath(python)
    defaults = parser()
    changed = [f"--{name.replace('_', '-')}={value}" for name, value in vars(args).items()
               if name not in ("out", "fresh", "time_limit")
               and value != defaults.get_default(name)]
    return shlex.join([python, "-m", "mpitrain", "launch", "-n", str(size), sys.argv[0], *changed,
                       *([] if args.shared_run else [f"--out={out}"])])


def at_least(least):
    """Return a converter to integers that refuses those below `least`."""
    def convert(text):
        try:
            number = int(text)
        except ValueError:
            number = least - 1
        if number < least:
            raise argparse.ArgumentTypeError(f"{text!r}: give an integer of at least {least}")
        return number
    return convert


def positive(text):
    """Convert to a finite number above 0."""
    try:
        number = float(text)
    except ValueError:
        number = 0.0
    if not 0 < number < float("inf"):
        raise argparse.ArgumentTypeError(f"{text!r}: give a number above 0")
    return number


def fraction(text):
    """Convert to a number from 0 to below 1."""
    if not 0 <= float(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r}: give a number from 0 to below 1")
    return float(text)


def bytes_or_auto(text):
    """Convert to an integer, but leave 'auto'; whether it makes sense is the package's to say."""
    if text == "auto":
        return text
    try:
        return int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r}: give a number of bytes, or auto") from None
