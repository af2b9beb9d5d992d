"""Options: the words of `mpitrain compare`, checked before anything is trained."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from math import inf
from typing import Any

from mpitrain import config
from mpitrain.cli.common import method_spec
from mpitrain.cli.common.plotting import pyplot
from mpitrain.cli.compare import time_to_loss
from mpitrain.cli.compare.digits_task import Digits
from mpitrain.cli.compare.text_task import Text
from mpitrain.cli.describe.step import sizes
from mpitrain.cli.perfmodel import network
from mpitrain.errors import UsageError

TASKS: dict[str, Any] = {"text": Text, "digits": Digits}


def parsed(argv: Sequence[str]) -> Any:
    """Return the options with what they stand for. Raises UsageError."""
    chosen = parser().parse_args(argv)
    chosen.options = {name: method_spec.options(name) for name in method_spec.split(chosen.methods)}
    chosen.sizes = sizes(chosen.ranks)
    if not chosen.options or min(chosen.steps, chosen.seeds, chosen.batch, chosen.per_node) < 1:
        raise UsageError("give at least one method, rank, step, seed and sample")
    for option in ("width", "context"):
        if getattr(chosen, option) < 1:
            raise UsageError(f"--{option}={getattr(chosen, option)}: give at least 1")
    if not 0 <= chosen.rate < inf:
        raise UsageError(f"--rate={chosen.rate}: give a learning rate above 0, such as 0.004")
    config.check_choice("--task", chosen.task, TASKS)
    chosen.rate = chosen.rate or TASKS[chosen.task].rate
    if chosen.plot:
        pyplot("--plot", chosen.plot)
    chosen.timed = time_to_loss.links(chosen.seconds, len(chosen.options))
    if chosen.timed and len(chosen.sizes) > 1:
        raise UsageError(
            f"--seconds with --ranks={chosen.ranks!r}: they are those of one number "
            "of ranks; give one, or --links"
        )
    for text in chosen.links:
        network.given(text)
    if not 1 <= chosen.slow < 1000:
        raise UsageError(
            f"--slow={chosen.slow}: give how many times as long it takes, from 1 to below 1000"
        )
    if not chosen.links and (chosen.profile or chosen.per_node > 1):
        raise UsageError(
            "--profile and --per-node say how long a step takes on a link: give "
            "--links, too, such as '10 Gbit/s, 50 us'"
        )
    if chosen.as_good and not (chosen.links or chosen.timed):
        raise UsageError("--as-good tells a time: give --links, too, such as '10 Gbit/s, 50 us'")
    return chosen


def parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    made = argparse.ArgumentParser(
        "mpitrain compare",
        description="compare what methods do to "
        "training: the loss after as many samples, what is told right, "
        "the bytes sent, and the time",
    )
    add = made.add_argument
    add(
        "--task",
        default="text",
        help="text: the next byte of Python's language reference; "
        "digits: pictures of scikit-learn, faster; default text",
    )
    add(
        "--methods",
        default=",".join(method_spec.known()),
        help="with commas; options in brackets, a compressor and a synchronizer joined by +; "
        "default: %(default)s",
    )
    add("-n", "--ranks", default="4", help="4, or 2..32: by powers of two; default 4")
    add("--steps", type=int, default=300, help="default 300")
    add("--batch", type=int, default=8, help="samples of a rank in a step; default 8")
    add("--seeds", type=int, default=3, help="runs of each method; default 3")
    add(
        "--rate",
        type=float,
        default=0.0,
        help="the highest learning rate; default 0.004, for digits 0.01",
    )
    add("--width", type=int, default=64, help="of the model; default 64, 0.1 M parameters for text")
    add("--context", type=int, default=64, help="bytes of a sample of text; default 64")
    add(
        "--links",
        action="append",
        default=[],
        metavar="LINK",
        help="tell the time with such "
        "links between the nodes, computed as mpitrain advise does: '10 Gbit/s, 50 us'; several "
        "times for several networks",
    )
    add(
        "--profile",
        default="",
        help="with --links: take the steps of this model, see mpitrain "
        "advise; default: those of the model that is trained here, timed on this machine",
    )
    add("--per-node", type=int, default=1, help="with --links: ranks on a node; default 1")
    add(
        "--slow",
        type=float,
        default=1.0,
        help="one of the ranks takes so many times as long for a step",
    )
    add(
        "--as-good",
        action="store_true",
        help="with --links: also train each method until it is "
        "as good as the first, and tell the time",
    )
    add(
        "--seconds",
        action="append",
        default=[],
        metavar="LINK=S,S,...",
        help="what a step of each method takes on some link, if you have measured it; goes with "
        "--as-good",
    )
    add(
        "--runs",
        default="",
        metavar="FILE",
        help="keep what training gave there, and train only what is not there yet",
    )
    add(
        "--plot",
        default="",
        metavar="FILE",
        help="draw the loss against steps, bytes, and time if it is known",
    )
    return made
