"""`mpitrain bench finetune --trainer`: whole runs of Transformers' Trainer.

The clock, the interface's counter and the peak of memory cover all that follows the loading of the
model: DDP's broadcast, the steps, the evaluations, and one checkpoint after the last step.
"""

import shutil
import tempfile
import time
from argparse import Namespace
from typing import Any, NamedTuple

from torch import Tensor
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

from mpitrain.cli.bench import finetune_loop
from mpitrain.cli.bench.memory import PeakMeter
from mpitrain.cli.common import method_spec
from mpitrain.transformers import train
from mpitrain.utils.protocols import Comm


class TrainerResult(NamedTuple):
    """What rank 0 measured of one contender."""

    contender: str
    seconds: float
    losses: dict[int, float]  # held-out, by step; 0 is before training
    sent: int | None  # bytes by `traffic`, with saves and evaluations
    interface: int | None  # bytes by the counters of the node's network interfaces
    peak: int  # resident bytes of the largest rank, without its imports


class TorchHook(TrainerCallback):
    """Registers a hook of torch, once Trainer has wrapped the model in DDP."""

    def __init__(self, trainer: Trainer, compressor: object) -> None:
        self._trainer, self._compressor = trainer, compressor

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        finetune_loop.register_torch_hook(self._trainer.model_wrapped, None, self._compressor)


def run(contender: str, options: Namespace, comm: Comm) -> TrainerResult:
    """Load the model and train it, with checkpoints in a temporary folder. Collective."""
    made = tempfile.mkdtemp(prefix="bench-finetune-", dir=".") if comm.rank == 0 else ""
    try:
        return _measure(contender, options, comm, comm.all_gather_object(made)[0])
    finally:
        if made:
            shutil.rmtree(made, ignore_errors=True)


def _measure(contender: str, options: Namespace, comm: Comm, folder: str) -> TrainerResult:
    meter = PeakMeter(comm, model_nbytes=1)
    model, tokens = finetune_loop.load(options)
    batches, held_out = finetune_loop.split_tokens(tokens, options, comm.size)
    blocks = _dataset(batches.flatten(0, 2))  # exactly one epoch

    comm.barrier()
    before, start = finetune_loop.transmitted_bytes(), time.perf_counter()
    args = _arguments(options, folder)
    trainer = Trainer(model, args, train_dataset=blocks, eval_dataset=_dataset(held_out))
    trainer.remove_callback(PrinterCallback)
    metrics = _train(trainer, contender)
    comm.barrier()
    after, seconds = finetune_loop.transmitted_bytes(), time.perf_counter() - start

    history = trainer.state.log_history
    losses = {int(log["step"]): log["eval_loss"] for log in history if "eval_loss" in log}
    interface = None if before is None or after is None else after - before
    sent = metrics.get("total_sent_bytes")
    return TrainerResult(contender, seconds, losses, sent, interface, int(meter.read()))


def _train(trainer: Trainer, contender: str) -> dict[str, Any]:
    """Return Trainer's metrics. Only `hook:` has any part of mpitrain in the run."""
    kind, _, method = contender.partition(":")
    chosen = method_spec.options(method or method_spec.DENSE)
    if kind == "hook":
        return train(trainer, **chosen).metrics
    trainer.add_callback(TorchHook(trainer, chosen.get("compressor")))
    return trainer.train().metrics


def _arguments(options: Namespace, folder: str) -> TrainingArguments:
    """Return Trainer's defaults (AdamW, linear decay, clipping at 1) with a warm-up."""
    return TrainingArguments(
        folder,
        use_cpu=True,
        seed=options.seed,
        max_steps=options.steps,
        per_device_train_batch_size=options.batch,
        per_device_eval_batch_size=1,  # a padded batch would change the loss
        learning_rate=options.lr,
        adam_beta1=options.beta,
        warmup_steps=options.steps // 10,
        eval_on_start=True,
        eval_strategy="steps",
        eval_steps=options.eval_every,
        save_steps=options.steps,
        report_to="none",
        disable_tqdm=True,
        # Each of these would add a collective to every step.
        average_tokens_across_devices=False,
        ddp_find_unused_parameters=False,
    )


def _dataset(sequences: Tensor) -> Any:
    labels = sequences.clone()
    labels[:, 0] = -100  # never predicted; for some models Trainer would count it in the mean
    return [{"input_ids": x, "labels": y} for x, y in zip(sequences, labels, strict=True)]
