"""Fine-tune a Hugging Face language model on your text, on any number of ranks.

    mpitrain launch -n 2 jobs/finetune.py distilbert/distilgpt2 --data notes/ --out runs/notes

OUT/model is written when training has finished, and `from_pretrained` loads it. Before the time
limit or on a signal the run saves and stops; the same command resumes it. On GPUs, start one rank
per GPU; CUDA_VISIBLE_DEVICES="" selects the CPU.
"""

import argparse
import json
import math
import sys
from pathlib import Path
from typing import Any

import accelerate
import torch
import transformers
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

from corpus import Corpus, read_text
from mpitrain.cli.common import method_spec
from mpitrain.errors import CheckpointError, Mismatch, UsageError
from mpitrain.transformers import train
from mpitrain.utils.filesystem import replace_file
from mpitrain.utils.traffic import megabytes
from stored_text import find_text
from text import digest, language_reference

HELD_OUT_BLOCKS = 256  # the last tenth of the text is held out, but no more than this
RUN_FILE = "finetune.json"  # in --out: the settings that a resume must repeat


def main(argv: list[str] | None = None) -> None:
    """Load, train, evaluate and write the model."""
    options = parse_options(argv)
    method = parse_method(options)
    text = load_text(options)
    args = training_arguments(options)
    say = print if args.process_index == 0 else lambda *_: None
    say(text.summary)
    model, tokenizer = load_model(options.model, options.context)
    tokens = tokenizer(text.text.decode(), verbose=False)["input_ids"]
    blocks, held_out = split(tokens, options.context, options.batch * args.world_size)
    check_same_run(options, text.text, write=args.process_index == 0)
    say(f"{len(blocks)} blocks of {options.context} tokens to train on, {len(held_out)} held out")

    trainer = Trainer(model, args, train_dataset=blocks, eval_dataset=held_out)
    try:
        metrics = train(trainer, **method).metrics  # resumes; exits if the job must stop
    except Mismatch as error:
        cause = str(error).partition("; for a new experiment")[0]
        raise Mismatch(f"{cause}; give another --out") from None
    before = trainer.state.log_history[0]["eval_loss"]
    after = trainer.evaluate()["eval_loss"]
    if not math.isfinite(after):
        raise UsageError(f"the held-out loss is {after}; lower --lr and use another --out")

    folder = Path(options.out, "model")
    trainer.save_model(str(folder))
    if args.should_save:
        tokenizer.save_pretrained(folder)
    if dense := metrics.get("dense_bytes"):
        sent, total = metrics["sent_bytes"], metrics["total_sent_bytes"]  # since this start
        say(f"rank 0 sent {megabytes(sent)} MB, {100 * sent / dense:.1f} % of dense gradients")
        say(f"with saves and evaluations {megabytes(total)} MB, {100 * total / dense:.1f} %")
    say(f"held-out loss {before:.4f} before, {after:.4f} after; the model is in {folder}")


def parse_options(argv: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("model", help="a causal language model: its name on the Hugging Face Hub, or a folder")
    add("--data", help="a text or JSONL file, or a folder (default: Python's language reference)")
    add("--encoding", default="", help="of all files of --data, such as cp1252 (default: UTF-8)")
    add("--out", default="runs/finetune", help="for checkpoints and the model (%(default)s)")
    add("--compressor", help="such as int8")
    add("--synchronizer", help="such as lean_diloco or 'lean_diloco(overlap=True)'")
    add("--shard", type=int, default=1, help="ranks that share one replica, with FSDP2 (1)")
    add("--steps", type=int, default=100, help="optimizer steps (%(default)s)")
    add("--batch", type=int, default=4, help="blocks per rank and backward pass (%(default)s)")
    add("--accumulate", type=int, default=1, help="backward passes per step (%(default)s)")
    add("--context", type=int, default=128, help="tokens per block (%(default)s)")
    add("--lr", type=float, default=5e-5, help="initial learning rate (%(default)s)")
    add("--save-every", type=int, default=500, help="steps between checkpoints (%(default)s)")
    options = parser.parse_args(argv)
    for name in ("shard", "steps", "batch", "accumulate", "lr", "save_every"):
        if not 0 < (value := getattr(options, name)) < math.inf:
            parser.error(f"--{name.replace('_', '-')} {value}: give a positive number")
    if options.context < 2:
        parser.error(f"--context {options.context}: a block needs at least 2 tokens")
    return options


def parse_method(options: argparse.Namespace) -> dict[str, Any]:
    """Return the compressor and synchronizer as arguments of `train`."""
    return method_spec.options(f"{options.compressor or 'dense'}+{options.synchronizer or 'dense'}")


def training_arguments(options: argparse.Namespace) -> TrainingArguments:
    """Return Trainer's configuration. This also initializes torch.distributed."""
    if Path(options.out).is_file():
        raise UsageError(f"--out {options.out!r} is a file; give a folder")
    args = TrainingArguments(
        options.out,
        use_cpu=not torch.cuda.is_available(),
        max_steps=options.steps,
        per_device_train_batch_size=options.batch,
        per_device_eval_batch_size=options.batch,
        gradient_accumulation_steps=options.accumulate,
        learning_rate=options.lr,
        eval_on_start=True,
        logging_steps=10,
        log_on_each_node=False,
        save_steps=options.save_every,
        save_total_limit=2,
        disable_tqdm=True,
        # Each of these would add a collective to every step. All blocks have the same length.
        average_tokens_across_devices=False,
        ddp_find_unused_parameters=False,
        **sharding(options),
    )
    if options.shard > 1 and args.use_cpu:  # Accelerate turns FSDP on by itself only for GPUs
        state = accelerate.Accelerator(cpu=True).state
        accelerate.PartialState().distributed_type = accelerate.DistributedType.FSDP
        state.fsdp_plugin = accelerate.FullyShardedDataParallelPlugin(**args.fsdp_plugin_args or {})
        state.parallelism_config = args.parallelism_config
    return args


def sharding(options: argparse.Namespace) -> dict[str, Any]:
    """Return the TrainingArguments for --shard."""
    if options.shard == 1:
        return {}
    if not hasattr(accelerate, "ParallelismConfig"):
        raise UsageError(f"--shard needs a newer Accelerate than {accelerate.__version__}")
    size = accelerate.PartialState(cpu=not torch.cuda.is_available()).num_processes
    replicas, rest = divmod(size, options.shard)
    if rest or replicas == 1 and (options.compressor or options.synchronizer):
        raise UsageError(
            f"--shard {options.shard} on {size} ranks: start a multiple of {options.shard} ranks, "
            f"and at least {2 * options.shard} for a compressor or synchronizer"
        )
    layout = accelerate.ParallelismConfig(dp_replicate_size=replicas, dp_shard_size=options.shard)
    return {"fsdp": True, "fsdp_config": {"version": 2}, "parallelism_config": layout}


def load_text(options: argparse.Namespace) -> Corpus:
    """Return the text of --data, which is valid UTF-8."""
    if options.data is None:
        return Corpus(language_reference(), "no --data: using Python's language reference")
    saved = saved_run(options)
    if saved and (text := find_text(options.data, options.encoding, saved.get("text"))):
        return text
    return read_text(options.data, options.encoding)


def load_model(name: str, context: int) -> tuple[Any, Any]:
    """Return the model in float32, and its tokenizer."""
    transformers.logging.disable_progress_bar()
    try:
        model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
        tokenizer: Any = AutoTokenizer.from_pretrained(name)
    except (OSError, ValueError) as error:
        cause = str(error).strip().partition("\n")[0]
        raise UsageError(
            f"cannot load {name!r}: give the folder or Hub name of a causal language model, such "
            f"as distilbert/distilgpt2. Transformers says: {cause}"
        ) from None
    if len(tokenizer) <= len(tokenizer.all_special_tokens):  # what Transformers makes of no files
        raise UsageError(f"{name!r} has no tokenizer; add one with tokenizer.save_pretrained()")
    limit = getattr(model.config, "max_position_embeddings", context)
    if 0 < limit < context:
        raise UsageError(f"--context {context}: {name!r} reads at most {limit} tokens")
    return model, tokenizer


def split(tokens: list[int], context: int, batch: int) -> tuple[Any, Any]:
    """Cut the tokens into blocks; return those to train on, at least `batch`, and the held-out."""
    count = len(tokens) // context
    cut = count - min(max(count // 10, 1), HELD_OUT_BLOCKS)
    if cut < batch:
        raise UsageError(
            f"the text has {len(tokens)} tokens, too few for a batch of {batch} blocks of "
            f"{context} tokens and a held-out part; give more --data, or lower --batch or --context"
        )
    rows = torch.tensor(tokens[: count * context]).view(count, context)
    labels = rows.clone()
    labels[:, 0] = -100  # never predicted; for some models Trainer would count it in the mean
    blocks = [{"input_ids": x, "labels": y} for x, y in zip(rows, labels, strict=True)]
    return blocks[:cut], blocks[cut:]


def saved_run(options: argparse.Namespace) -> dict[str, object]:
    """Return the settings of the run whose checkpoints are in --out; empty if there is none."""
    path = Path(options.out, RUN_FILE)
    if path.exists() and any(path.parent.glob("checkpoint-*")):
        return json.loads(path.read_bytes())
    return {}


def check_same_run(options: argparse.Namespace, text: bytes, write: bool) -> None:
    """Refuse to resume another run. The batch may change, as it must on other numbers of ranks."""
    path, folder = Path(options.out, RUN_FILE), Path(options.model)
    model = str(folder.resolve()) if folder.is_dir() else options.model
    run = {"model": model, "text": digest(text)}
    for name in ("context", "lr", "compressor", "synchronizer"):
        run[f"--{name}"] = getattr(options, name)
    run["sharding"] = "FSDP2" if options.shard > 1 else None  # Trainer's files differ
    if saved := saved_run(options):
        for name, value in run.items():
            if saved.get(name) != value:
                raise Mismatch(
                    f"--out {options.out!r} holds checkpoints of a run with {name} "
                    f"{saved.get(name)!r}, not {value!r}; give another --out"
                )
    elif write:
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_file(path, json.dumps(run).encode())


if __name__ == "__main__":
    try:
        main()
    except (UsageError, CheckpointError) as error:
        sys.exit(f"finetune: {error}")
