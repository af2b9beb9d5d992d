"""Train a byte-level GPT on text, on any number of ranks. `main` is the main line.

    mpitrain launch -n 2 jobs/train_text.py                            one minute on two cores
    mpitrain launch -n 2 jobs/train_text.py --data FILE_OR_FOLDER --out runs/mine
    mpitrain launch -n 2 jobs/train_text.py --out runs/mine            goes on where it stopped
    python jobs/train_text.py                                          one process is n = 1
    mpitrain launch -n 2 jobs/train_text.py --shared-run runs/ours     in several terminals or jobs

A signal, the batch job's time limit, or a file `stop` in the launcher's run directory: all ranks
save after the same step, print the command to go on with, and end; the exit code says whether to
run the job again (75) or not (76). A run of the same options on the same number of ranks gives the
same bits, however often it was stopped or killed. A shared run depends on its jobs' timing.

The text is in `text`, the model in `model`, the options in `options`; none of them knows of ranks.
"""

import math
import os
import random
import sys
import time
from contextlib import ExitStack

import numpy as np
import torch
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, default_collate

import mpitrain as mt
from corpus import read_text
from model import GPT
from options import command_line, method_options, options
from stored_text import find_text
from text import bigram_bits, digest, evaluated, language_reference, split


def main():
    """Train, evaluate and save, in the order in which it happens; return the exit code."""
    args = options(quiet=os.environ.get("RANK", "0") != "0")
    comm = mt.init(trace=args.trace or None)
    if args.shared_run:
        return join_shared_run(args, comm)
    resumes = os.path.isdir(os.path.join(args.out or "", "checkpoints"))
    new = None if resumes else usable_text(args, comm)  # bad --data leaves no directory behind
    model, opt, scheduler = learner(args, comm.device)
    out = args.out or comm.broadcast_object(time.strftime("runs/train_text-%Y%m%d-%H%M%S"))
    checkpoints = mt.Checkpoints(os.path.join(out, "checkpoints"),
                                 local=args.snapshot_dir if args.snapshot_every else None)
    text, told = text_of(checkpoints, new, args, comm)
    train, held_out = split(text, args.context, args.batch * comm.size)
    mt.allow("inexact_resume")  # --batch is per rank, so other ranks give another global batch
    run = mt.Run(out, model=model, optimizer=opt, scheduler=scheduler, extra={"text": digest(text)},
                 steps=args.steps, save_every=args.save_every, snapshot_every=args.snapshot_every,
                 log_every=args.log_every, checkpoints=checkpoints)
    first, progress = run.step, run.progress
    ending = mt.Ending(comm, first, args.time_limit)
    introduce(progress, args, comm, model, text, told, out, first)

    try:
        for read, told in run.batches(train, args.batch * comm.size, seed=args.seed,
                                      num_workers=args.workers,
                                      persistent_workers=args.workers > 0):
            run.log(loss=train_step(model, opt, scheduler, read, told))
            if run.step % args.eval_every == 0 and run.step < args.steps:
                validate(progress, run.step, model, opt, held_out, comm)
    except SystemExit:
        if ending.outcome is None:
            raise
        progress.say(f"to resume:\n{command_line(args, comm.size, out)}")
        return ending.stopped(run.step)
    bits = held_out_bits(model, held_out, comm)
    if comm.rank == 0:
        summarise(progress, args, comm, opt, out, first, bits, bigram_bits(train, held_out),
                  written(model, args.seed))
    return ending.done()


def join_shared_run(args, comm):
    """Train as one of the jobs of --shared-run; return the exit code."""
    text, about = usable_text(args, comm)
    check_same_text(text, args, comm)
    experiment = {"text": digest(text), "context": args.context, "heads": args.heads}
    run = mt.SharedRun(args.shared_run, args.samples, experiment=experiment)
    model, opt = model_and_optimizer(args, comm.device, run)
    train, held_out = split(text, args.context, args.batch * comm.size)
    sampler = mt.Sampler(len(train), args.batch, seed=args.seed)
    loader = DataLoader(train, batch_sampler=sampler, num_workers=args.workers)
    ending = mt.Ending(comm, None, args.time_limit)

    with ExitStack() as stack:
        stack.enter_context(run.join(sampler))  # gives the job its name and the run's progress
        scheduler = LambdaLR(opt, lambda _: warm_up_and_cosine(int(1000 * run.progress), 1000))
        out = os.path.join(args.shared_run, "jobs", run.job)
        progress = stack.enter_context(mt.Progress(0, os.path.join(out, "metrics.jsonl"),
                                                   rank=comm.rank))
        progress.record("start", step=0, ranks=comm.size, nodes=comm.node_count,
                        parameters=count_parameters(model))
        progress.say(f"writing to {out}")
        introduce(progress, args, comm, model, text, about, out, 0)
        step, losses, logged = 0, [], run.round
        for step, (read, told) in enumerate(run.batches(sampler, loader), 1):
            losses.append(train_step(model, opt, scheduler, read, told, checked_step=step))
            if run.round != logged:
                loss = comm.all_reduce(torch.stack(losses), "mean").mean().item()
                progress.record("step", step=step, loss=loss, rounds=run.round,
                                progress=run.progress, lr=scheduler.get_last_lr()[0])
                progress.say(f"round {run.round - 1}  {run.progress:.0%} done  loss {loss:.3f}")
                losses, logged = [], run.round
            if step % args.eval_every == 0 and not run.finished:
                validate(progress, step, model, opt, held_out, comm)
        if not run.finished:
            progress.record("stopped", step=step)
            progress.say(f"left the run at {run.progress:.0%}; to join it again:\n"
                         f"{command_line(args, comm.size, out)}")
            return ending.decide().code
        bits = held_out_bits(model, held_out, comm)
        progress.record("summary", step=step, steps=step, seconds=progress.seconds,
                        paused_seconds=run.waited, bits_per_byte=bits)
        progress.say(f"the run is finished after {run.round} rounds; this job made {step} steps\n"
                     f"bits per byte {bits:.2f} on held-out text")
    return ending.done()


def learner(args, device):
    """Return the model on `device`, its distributed optimizer and the scheduler. Collective."""
    model, opt = model_and_optimizer(args, device)
    return model, opt, LambdaLR(opt, lambda step: warm_up_and_cosine(step, args.steps))


def model_and_optimizer(args, device, run=None):
    """Return the model on `device` and its distributed optimizer. Collective."""
    random.seed(args.seed)
    np.random.seed(args.seed)
    torch.manual_seed(args.seed)
    model = GPT(args.layers, args.width, args.heads, args.context).to(device)
    adamw = torch.optim.AdamW(model.parameters(), lr=args.lr, betas=(args.beta1, 0.95),
                              weight_decay=0.1)
    opt = mt.DistributedOptimizer(adamw, model, schedule=args.schedule,
                                  bucket_bytes=args.bucket_bytes,
                                  **method_options(args.method, run))
    return model, opt


def warm_up_and_cosine(step, steps, least=0.05):
    """Return the share of the learning rate for `step`: up over a tenth, then half a cosine."""
    warm_up = max(1, min(100, steps // 10))
    if step < warm_up:
        return (step + 1) / warm_up
    done = min(1.0, (step - warm_up) / max(1, steps - warm_up))
    return least + (1 - least) * 0.5 * (1 + math.cos(math.pi * done))


def train_step(model, opt, scheduler, read, told, checked_step=None):
    """Update the model from one batch; return this rank's loss. Collective.

    checked_step: The step's number, in a loop without `mt.Run`. A gradient that is not finite then
    raises SystemExit on all ranks, and leaves the model untouched.
    """
    loss = model.loss(read, told)              # read, told: (batch, context) int64
    opt.zero_grad()
    loss.backward()                            # on return, every p.grad is the mean over the ranks
    norm = opt.clip_grad_norm_(1.0)
    if checked_step and not math.isfinite(norm):
        raise SystemExit(f"step {checked_step}: loss {loss.item():g}, gradient norm {norm:g}: the "
                         "job has diverged; lower --lr and start it again")
    opt.step()
    scheduler.step()
    return loss.detach()


def validate(progress, step, model, opt, held_out, comm):
    """Evaluate the averaged model, and report the result. Collective."""
    with opt.averaged_model():
        bits = held_out_bits(model, held_out, comm)
    progress.record("validation", step=step, bits_per_byte=bits)
    progress.say(f"step {step}: {bits:.3f} bits per byte on held-out text")


@torch.no_grad()
def held_out_bits(model, held_out, comm, batch=32):
    """Return the bits per byte of held-out text; the ranks share its windows. Collective."""
    mine = evaluated(held_out)[comm.rank::comm.size]
    total = torch.zeros(2, dtype=torch.float64)       # nats, bytes
    for start in range(0, len(mine), batch):
        read, told = default_collate([held_out[index] for index in mine[start:start + batch]])
        total[0] += model.loss(read, told, reduction="sum").item()
        total[1] += told.numel()
    nats, count = comm.all_reduce(total).tolist()
    return nats / count / math.log(2)


def usable_text(args, comm):
    """Return the text of a new run and a line about it. Raises UsageError."""
    text, told = read_text(args.data, args.encoding) if args.data else (language_reference(), "")
    split(text, args.context, args.batch * comm.size)
    return text, told


def text_of(checkpoints, new, args, comm):
    """Return the run's text and a line about it. new: `usable_text`, if it is known. Collective.

    Raises Mismatch if the checkpoints are of another text, UsageError if there are any and --fresh
    was given, Disagreement if the ranks have read different texts.
    """
    saved = {}
    last = checkpoints.load(extra=saved, verify=False)
    if last and args.fresh:
        raise mt.errors.UsageError(f"--fresh: --out {args.out!r} holds checkpoints up to step "
                                   f"{last}; give another directory, or resume without --fresh")
    try:
        text, told = new or usable_text(args, comm)
        problem = last and saved.get("text") != digest(text) and mt.errors.Mismatch(
            f"--out {args.out!r} holds a model of another text; give the --data it was trained on, "
            "or another directory")
    except mt.errors.UsageError as error:  # an earlier release may have accepted it
        problem = error
    if problem:
        found = last and args.data and find_text(args.data, args.encoding, saved.get("text"))
        if not found:
            raise problem
        text, told = found
    check_same_text(text, args, comm)
    return text, told


def check_same_text(text, args, comm):
    """Raise Disagreement if the ranks have read different texts. Collective."""
    if len(set(comm.all_gather_object(digest(text)))) > 1:
        raise mt.errors.Disagreement(f"--data {args.data!r} is not the same text on every rank; "
                                     "give a file or folder that all nodes share")


def tokens(args, comm):
    """Return the bytes that all ranks together learn from in one step."""
    return args.batch * args.context * comm.size


def count_parameters(model):
    """Return the number of the model's weights."""
    return sum(param.numel() for param in model.parameters())


def written(model, seed, count=240):
    """Return some lines that the model writes by itself."""
    text = model.write(b"\n", count, torch.Generator().manual_seed(seed)).decode(errors="replace")
    return "".join(letter if letter.isprintable() or letter == "\n" else "?" for letter in text)


def introduce(progress, args, comm, model, text, told, out, first):
    """Say what is about to be trained, and on what."""
    if told:
        progress.say(told)
    progress.record("settings", step=first, threads=torch.get_num_threads(), text_bytes=len(text),
                    tokens_per_step=tokens(args, comm), options=vars(args),
                    command=command_line(args, comm.size, out))
    progress.say(f"{count_parameters(model):,} parameters, {len(text):,} bytes of text, "
                 f"{comm.size} ranks on {comm.node_count} node{'s' * (comm.node_count > 1)}, "
                 f"{tokens(args, comm):,} tokens a step")


def summarise(progress, args, comm, opt, out, first, bits, bigram, text):
    """Print what was done, and what the model writes; the last line is the result."""
    steps, seconds = max(args.steps - first, 0), progress.seconds
    progress.record("summary", step=args.steps, steps=steps, seconds=seconds,
                    tokens_per_second=steps * tokens(args, comm) / seconds,
                    exposed_seconds=opt.waited, bits_per_byte=bits, bigram_bits_per_byte=bigram,
                    layout=opt.layout, text=text)
    if steps and opt.layout["buckets"]:
        progress.say("schedule: {schedule}, buckets: {buckets}".format(**opt.layout))
    if args.method != "dense":
        progress.say(f"{args.method}: {opt.traffic}")
    progress.say(f"the model writes:\n{text.strip()}\n")
    progress.say(f"{steps} steps in {seconds:.0f} s, "
                 f"{steps * tokens(args, comm) / seconds:,.0f} tokens/s, communication exposed "
                 f"{opt.waited:.1f} s; checkpoints and metrics.jsonl in {out}" if steps else
                 f"all {args.steps} steps were done before; to train on, raise --steps")
    progress.say(f"bits per byte {bits:.2f} on held-out text; a bigram model has {bigram:.2f}")


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (mt.errors.UsageError, mt.errors.CheckpointError, mt.errors.Disagreement) as error:
        sys.exit(f"train_text: {error}")
