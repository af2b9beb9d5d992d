"""`mpitrain bench finetune`: the time that a fine-tune takes to reach a held-out loss.

This module has the options and the report. `finetune_loop` trains, or `finetune_trainer`.
"""

import json
import shlex
from argparse import Namespace
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from mpitrain import config
from mpitrain.cli.common.args import BenchParser, check_at_least, check_output_file
from mpitrain.cli.common.statistics import median, quartiles
from mpitrain.errors import UsageError

if TYPE_CHECKING:
    from mpitrain.cli.bench.finetune_loop import LoopResult
    from mpitrain.cli.bench.finetune_trainer import TrainerResult
    from mpitrain.utils.protocols import Comm

CONTENDERS = "hook:power_sgd(rank=16,warmup=0),gloo:power_sgd(rank=16),gloo:fp16,gloo:dense"
TORCH_METHODS = "dense", "fp16", "power_sgd", "local_sgd"
COLUMNS = "{:>11} {:>5} {:>8} {:>7} {:>7} {:>13} {:>9} {:>12}  {}"
HEADER = "target", "steps", "seconds", "loss", "step s", "quartiles", "sent MB", "interface MB"
TRAINER_COLUMNS = "{:>8} {:>11} {:>7} {:>9} {:>12} {:>8}  {}"
TRAINER_HEADER = "seconds", "loss before", "after", "sent MB", "interface MB", "peak MB"
LOOP_OPTIONS = "target", "pad", "eval_from", "interleave"  # which --trainer does not take


def check(argv: list[str]) -> Namespace:
    """Return the options of `mpitrain bench finetune ...`, or raise UsageError."""
    parser = BenchParser(
        "finetune", "Time the fine-tune of a Hugging Face language model to a held-out loss."
    )
    add = parser.add_option
    parser.add_argument("-n", "--ranks", help="ranks to start, outside a job (default: 2)")
    add(
        "--contenders",
        CONTENDERS,
        "gloo:METHOD is DDP over gloo: dense, or torch's hooks fp16, power_sgd(rank=R) and "
        "local_sgd(every=H,start=S); hook:METHOD is DDP with any method of mpitrain; "
        "optimizer:METHOD is DistributedOptimizer; with none, the ranks do not communicate",
    )
    add("--model", "distilbert/distilgpt2", "name or folder of a causal language model")
    add("--data", "", "a text or JSON Lines file (default: Python's language reference)")
    add("--encoding", "", "encoding of a file that is not UTF-8, such as cp1252")
    add("--target", 3.52, "held-out loss at which a run ends, in nats per token; 0 for none")
    add("--steps", 24, "steps after which a run ends without reaching the target")
    add("--batch", 2, "sequences per rank and step")
    add("--context", 128, "tokens per sequence")
    add("--lr", 5e-5, "AdamW's learning rate, constant")
    add("--beta", 0.9, "AdamW's first beta")
    add("--pad", 0.0, "sleep until forward and backward have taken so many seconds")
    add("--held-out", 12, "sequences to evaluate, which are not trained on")
    add("--eval-from", 11, "first step after which to evaluate")
    add("--eval-every", 1, "steps between evaluations")
    add("--seed", 1, "seed for the data order and dropout")
    add("--json", "", "file for the results, rewritten after each contender")
    parser.add_argument(
        "--interleave",
        action="store_true",
        help="take turns between evaluations, which cancels drift but keeps all models in memory",
    )
    parser.add_argument(
        "--trainer",
        action="store_true",
        help="time whole runs of Transformers' Trainer, with evaluations and a save into the "
        "working directory; the rate warms up for a tenth of --steps and then decays; none is "
        "for -n 1; each contender appends a line to --json",
    )
    options = parser.parse(argv)
    _check_values(options)
    options.contenders = _parse_contenders(options.contenders)
    if options.trainer:
        _check_trainer(options, parser)
    return options


def _check_trainer(options: Namespace, parser: BenchParser) -> None:
    from mpitrain.cli.bench.memory import RESET_PEAK

    for name in LOOP_OPTIONS:
        if getattr(options, name) != parser.get_default(name):
            raise UsageError(f"--{name.replace('_', '-')} has no effect with --trainer: remove it")
    if options.steps % options.eval_every:
        raise UsageError(
            f"--eval-every={options.eval_every} would leave out the last step: give a divisor of "
            f"--steps={options.steps}"
        )
    for contender in options.contenders:
        if contender.startswith(("optimizer:", "gloo:local_sgd")):
            raise UsageError(f"contender {contender!r}: with --trainer, write hook:METHOD")
    if not RESET_PEAK.exists():
        raise UsageError(f"there is no {RESET_PEAK}: --trainer needs Linux")
    if find_spec("accelerate") is None:
        raise UsageError("--trainer needs Accelerate: pip install 'mpitrain[transformers]'")


def _check_values(options: Namespace) -> None:
    check_at_least(options, steps=1, batch=1, context=2, held_out=1, eval_from=1, eval_every=1)
    check_at_least(options, lr=0, beta=0, pad=0, target=0, seed=0)
    if options.beta >= 1:
        raise UsageError(f"--beta={options.beta}: give less than 1")
    if options.data and not Path(options.data).is_file():
        raise UsageError(f"--data={options.data!r}: no such file")
    check_output_file("--json", options.json)
    if find_spec("transformers") is None:
        raise UsageError("finetune needs Transformers: pip install 'mpitrain[transformers]'")


def _parse_contenders(text: str) -> list[str]:
    from mpitrain.cli.common import method_spec  # it loads torch

    contenders = method_spec.split(text)
    for contender in contenders or [""]:
        if contender == "none":
            continue
        kind, _, method = contender.partition(":")
        if kind not in ("gloo", "hook", "optimizer") or not method:
            raise UsageError(
                f"contender {contender!r}: write gloo:METHOD, hook:METHOD, optimizer:METHOD or none"
            )
        method_spec.options(method)
        if kind == "gloo":
            name = "+".join(method_spec.part_names(method))
            config.check_choice("the method of gloo", name, TORCH_METHODS)
            args, keywords = method_spec.arguments(method)
            if "warmup" in keywords:
                raise UsageError(f"contender {contender!r}: it starts at step 3; give only a rank")
            if name == "local_sgd" and (len(args) > 2 or keywords.keys() - {"every", "start"}):
                raise UsageError(f"contender {contender!r}: give only every and start")
    return contenders


def main(argv: list[str]) -> int:
    """Train each contender in turn; rank 0 reports. All ranks must call it."""
    options = check(argv)
    import torch.distributed as dist

    import mpitrain
    from mpitrain.cli.bench.provenance import provenance

    comm = mpitrain.init()
    measured = provenance(comm, ["mpitrain", "bench", *map(shlex.quote, argv)])
    if options.trainer:
        _time_trainer(options, comm, measured)
    else:
        _time_loop(options, comm, measured)
    if dist.is_initialized():
        dist.destroy_process_group()
    mpitrain.shutdown()
    return 0


def _time_trainer(options: Namespace, comm: Comm, measured: dict[str, str]) -> None:
    from mpitrain.cli.bench import finetune_trainer

    if any((contender == "none") != (comm.size == 1) for contender in options.contenders):
        raise UsageError("with --trainer, give -n 1 for none, and more ranks for other contenders")
    if comm.rank == 0:
        print(f"{measured['when']}: {measured['how']}\non {measured['where']}")
        print(TRAINER_COLUMNS.format(*TRAINER_HEADER, "contender"), flush=True)
    for contender in options.contenders:
        result = finetune_trainer.run(contender, options, comm)
        if comm.rank == 0:
            print(format_trainer_row(result), flush=True)
            if options.json:
                report = {"measured": measured, "options": vars(options), **result._asdict()}
                with Path(options.json).open("a") as file:
                    print(json.dumps(report), file=file)


def _time_loop(options: Namespace, comm: Comm, measured: dict[str, str]) -> None:
    import torch.distributed as dist

    from mpitrain.cli.bench.finetune_loop import FineTune

    if comm.size < 2:
        raise UsageError("a fine-tune on one rank has no communication to time: give -n 2")
    dist.init_process_group("mpitrain")
    finetune = FineTune(options, comm)
    report = {"measured": measured, "options": vars(options), "first_loss": finetune.first_loss}
    if comm.rank == 0:
        print(f"{measured['when']}: {measured['how']}\non {measured['where']}")
        print(f"held-out loss {finetune.first_loss:.4f} at the start, target {options.target}")
        print(COLUMNS.format(*HEADER, "contender"), flush=True)
    rows = []
    for result in finetune.run(options.contenders):
        rows.append(result._asdict())
        if comm.rank == 0:
            print(format_row(result), flush=True)
            if options.json:
                Path(options.json).write_text(json.dumps({**report, "rows": rows}) + "\n")


def format_row(result: LoopResult) -> str:
    """Return the line of the report for one contender."""
    last = result.evaluations[-1]
    return COLUMNS.format(
        "reached" if result.reached else "not reached",
        last["step"],
        f"{last['seconds']:.1f}",
        f"{last['loss']:.4f}",
        f"{median(result.step_seconds):.2f}",
        "{:.2f} {:.2f}".format(*quartiles(result.step_seconds)),
        *map(_megabytes, (result.sent, result.interface)),
        result.contender,
    )


def format_trainer_row(result: TrainerResult) -> str:
    """Return the line of the report for one run of Trainer."""
    return TRAINER_COLUMNS.format(
        f"{result.seconds:.1f}",
        f"{result.losses[0]:.4f}",
        f"{result.losses[max(result.losses)]:.4f}",
        *map(_megabytes, (result.sent, result.interface, result.peak)),
        result.contender,
    )


def _megabytes(nbytes: int | None) -> str:
    return "-" if nbytes is None else f"{nbytes / 1e6:.1f}"
