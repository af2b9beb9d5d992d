"""Draws training programs, and checks that evaluations, stops and further starts change nothing.

    mpitrain launch -n 2 generated.py FOLDER FRAMEWORK[,FRAMEWORK] FIRST_SEED COUNT

A framework is loop, ddp, trainer or lightning. Its module builds the program from new objects in
`start(draw, directory, stop_at=None, save_at=())`, resumes from `directory`, and returns a Result.
It requests a stop after step `stop_at`. After the steps in `save_at` it saves and continues.
A further start with a changed setting must be refused or warn. In CI,
lightning_cases.py and trainer_cases.py run a few draws of each.
"""

import gc
import importlib
import random
import sys
import tempfile
import warnings
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import torch
import torch.distributed as dist
from alarms import alarms

import mpitrain as mt

MODULES = {"loop": "loop", "ddp": "loop", "trainer": "trainer", "lightning": "lightning"}
WIDTH, BATCH = 32, 4
METHODS = [
    {},
    {"compressor": "int8"},
    {"compressor": mt.TopK(0.1)},
    {"compressor": mt.PowerSGD(warmup=1)},
    {"synchronizer": mt.LocalSGD(every=4)},
    {"synchronizer": mt.LocalSGD(every=3, start=2), "compressor": "int4"},
    {"synchronizer": mt.DiLoCo(every=5)},
    {"synchronizer": mt.DiLoCo(every=4), "compressor": mt.TopK(0.1)},
    {"synchronizer": mt.DiLoCo(every=4, shard_state=True)},
    {"synchronizer": mt.DiLoCo(every=6, fragments=2, delay=2), "compressor": "int8"},
    {"synchronizer": mt.SparseLoCo(every=4)},
    {"synchronizer": mt.LeanDiLoCo()},
    {"synchronizer": mt.LeanDiLoCo(overlap=True)},
    {"synchronizer": mt.CoCoD(every=3)},
    {"synchronizer": mt.EASGD(every=3)},
    {"synchronizer": mt.Gossip()},
]
LOOP_METHODS = [
    {"schedule": "dear"},
    {"schedule": "priority"},
    {"synchronizer": mt.Stale()},
    {"synchronizer": mt.LASG()},
]
CHANGES = {  # the new value, and what the message must say
    "lr": (0.01, "was 0.02 and is 0.01"),
    "batch": (BATCH // 2, "global batch"),
    "fold": (1, "indices"),
    "frozen": (True, "trainable parameters"),
    "experiment": ({"fold": 2}, '{"fold": 2}'),
    "threshold": (0.7, "threshold was 0.5 and is 0.7"),
    "flag": ("2", "--flag on the command line was '1' and is '2'"),
}


class Draw(NamedTuple):
    """A program. Intervals are optimizer steps, "epoch" or None."""

    framework: str
    seed: int  # also for a framework's further choices
    method: dict  # keyword arguments
    epochs: int
    batches: int  # per rank and epoch
    accumulate: int
    evaluate_every: int | str | None
    save_every: int | str | None
    scheduler: str | None  # "step", "epoch" or "plateau"
    keep_best: bool
    patience: int | None  # of early stopping
    moving_average: bool
    dropout: float
    batch_norm: bool
    stops: list
    workers: int  # with any, the data is a LazyFile
    change: str  # the setting below that a further start changes
    lr: float = 0.02
    batch: int = BATCH
    fold: int = 0  # the order of a Subset
    frozen: bool = False
    experiment: dict | None = None
    threshold: float = 0.5  # a hyperparameter that training does not use
    flag: str = "1"  # on the command line


class Result(NamedTuple):
    """How one start has ended on this rank."""

    step: int  # the final one, or the one saved at a stop
    trained: int  # optimizer steps of this start
    stopped: bool = False
    weights: torch.Tensor | None = None  # final and flat
    best: torch.Tensor | None = None  # the flat weights of the best model, as saved
    evaluated: tuple = ()  # the flat weights that each evaluation of this start saw
    saved_for_stop: bool = False  # training has ended in the step at which a stop saved


def draw_program(framework, seed):
    generator = random.Random(f"{framework} {seed}")
    choice = generator.choice
    method = choice(METHODS + LOOP_METHODS * (framework == "loop"))
    epochs, batches, accumulate = choice([2, 3, 4]), choice([6, 7, 8]), choice([1, 1, 2, 3])
    return Draw(
        *(framework, seed, method, epochs, batches, accumulate),
        evaluate_every=choice([1, 2, 3, "epoch"]),
        save_every=choice([None, 2, 3, 6, "epoch"]),
        scheduler=choice([None, "step", "epoch", "plateau"]),
        keep_best=choice([False, True]),
        patience=choice([None, None, 1, 2]),
        moving_average=choice([False, False, True]),
        dropout=choice([0.0, 0.2]),
        batch_norm=choice([False, True]),
        stops=sorted(generator.sample(range(1, epochs * batches // accumulate), choice([1, 2]))),
        workers=choice([0, 0, 0, 2]),
        change=choice(list(CHANGES)),
    )


def make_network(draw):
    torch.manual_seed(draw.seed)
    return torch.nn.Sequential(
        torch.nn.Linear(WIDTH, 2 * WIDTH).requires_grad_(not draw.frozen),
        torch.nn.BatchNorm1d(2 * WIDTH) if draw.batch_norm else torch.nn.Identity(),
        torch.nn.Tanh(),
        torch.nn.Dropout(draw.dropout),
        torch.nn.Linear(2 * WIDTH, WIDTH),
    )


class LazyFile(torch.utils.data.Dataset):
    """Opens its file at the first read. Forked workers would share one that the rank has opened."""

    opened_in_rank = False

    def __init__(self, pairs, convert):
        self.count, self.convert, self.file = len(pairs), convert, None
        self.folder = tempfile.TemporaryDirectory()
        pairs.numpy().tofile(Path(self.folder.name, "pairs"))

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        LazyFile.opened_in_rank = True  # a worker sets only its own copy
        self.file = self.file or Path(self.folder.name, "pairs").open("rb")  # noqa: SIM115
        pair = torch.empty(2, WIDTH)
        self.file.seek(index * pair.nbytes)
        self.file.readinto(pair.numpy())
        return self.convert(pair)


class LoggedReads(torch.utils.data.Dataset):
    """Logs the indices that each process of this rank reads."""

    def __init__(self, samples):
        self.samples, self.folder = samples, tempfile.TemporaryDirectory()

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        worker = torch.utils.data.get_worker_info()
        with Path(self.folder.name, f"worker {worker.id}" if worker else "rank").open("a") as log:
            print(index, file=log)
        return self.samples[index]

    def reads(self):
        return {path.name: path.read_text().split() for path in Path(self.folder.name).iterdir()}


def make_data(draw, convert=lambda pair: pair):
    """Return training and held-out (input, target) pairs. Noise makes the held-out loss turn."""
    count, generator = BATCH * dist.get_world_size(), torch.Generator().manual_seed(draw.seed)
    pairs = torch.randn((draw.batches + 1) * count, 2, WIDTH, generator=generator)
    pairs[:, 1] += 0.5 * pairs[:, 0]
    samples = list(map(convert, pairs))
    data = LazyFile(pairs[count:], convert) if draw.workers else samples[count:]
    order = torch.arange(len(data)).roll(draw.fold).tolist()
    return torch.utils.data.Subset(data, order), samples[:count]


def flat(module):
    return torch.cat([param.detach().flatten() for param in module.parameters()])


def check(claim, holds):
    """Raise on all ranks if the claim fails on one, so that the next draw can run."""
    votes = [None] * dist.get_world_size()
    dist.all_gather_object(votes, bool(holds))
    assert all(votes), claim


def check_same(claim, result, expected):
    check(f"{claim}: step {result.step} for {expected.step}", result.step == expected.step)
    check(f"{claim}: weights", torch.equal(result.weights, expected.weights))
    if result.best is not None or expected.best is not None:
        check(f"{claim}: best model", torch.equal(result.best, expected.best))


def check_evaluation(start, draw, folder):
    """Compare programs in which no decision depends on an evaluation."""
    scheduler = None if draw.scheduler == "plateau" else draw.scheduler
    draw = draw._replace(keep_best=False, patience=None, scheduler=scheduler)
    if not draw.method and draw.framework != "loop":  # the framework's own evaluation draws a seed
        draw = draw._replace(dropout=0.0)
    observed = start(draw, folder / "observed")
    unobserved = start(draw._replace(evaluate_every=None), folder / "unobserved")
    check("only one run evaluates", observed.evaluated and not unobserved.evaluated)
    check_same("evaluation changes no bit", observed, unobserved)


def check_resume(start, draw, folder):
    saved = []
    for stop in [*draw.stops, None]:
        if stop is not None and saved and stop <= saved[-1]:  # a stop may come later than asked
            continue
        result = start(draw, folder / "stopped", stop_at=stop)
        if not result.stopped:
            break
        saved.append(result.step)
    if result.saved_for_stop:  # that save ended the round before early stopping judged the model
        saved.append(result.step)
    whole = start(draw, folder / "whole", save_at=saved)
    check_same(f"a run stopped at {saved} equals one that saved there", result, whole)
    if draw.keep_best:
        seen = any(torch.equal(whole.best, weights) for weights in whole.evaluated)
        check("the best model is one that was evaluated", seen)
    own = torch.cat([result.weights, *whole.evaluated])
    dist.broadcast(first := own.clone(), 0)
    check("all ranks evaluate one model and end equal", torch.equal(first, own))
    again = start(draw, folder / "stopped")
    if again.trained:
        check("a further start trains nothing", saves_nothing(draw))
        check_same("a finished run is trained anew", again, start(draw, folder / "anew"))
    else:
        check("a finished run is trained again", not saves_nothing(draw) or result.step in saved)
        check_same("a further start gives the same result", again, result)
    check("only workers open the file", not LazyFile.opened_in_rank)


def saves_nothing(draw):
    return draw.framework == "trainer" and not (draw.save_every or draw.keep_best)


def check_change(start, draw, folder):
    """Start again, with another setting, where `check_resume` has finished a run."""
    adapter = draw.framework in ("trainer", "lightning")
    name = draw.change if adapter else "batch"
    value, phrase = CHANGES[name]
    changed = draw._replace(**{name: value})
    warned = ["threshold", "flag"]
    with (
        mock.patch.object(sys, "argv", ["train.py", "--flag", changed.flag]),
        mock.patch("logging.Logger.warning") as logged,
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("always")
        try:
            result = start(changed, folder / "whole")
        except mt.errors.Mismatch as error:
            right = adapter and name not in warned and phrase in str(error)
            return check(f"a change of {name} is refused: {error}", right)
    if adapter and result.trained:
        return check_same("another setting is trained anew", result, start(changed, folder / "own"))
    texts = [*(str(each.message) for each in caught), *map(str, logged.call_args_list)]
    check(f"a change of {name} only warns", not adapter or name in warned)
    count = sum(phrase in text for text in texts)  # a Sampler continues with any batch size
    check(f"only an adapter warns, once: {texts}", dist.get_rank() or count == int(adapter))


def check_unequal_steps(start, draw, folder):
    """Ranks take their own numbers of local steps between calls of `synchronize`."""
    if draw.framework != "loop":  # DDP itself needs equal numbers
        return
    draw, size = draw._replace(dropout=0.0, batch_norm=False), dist.get_world_size()
    *replicas, model = (make_network(draw) for _ in range(size + 1))
    *plain, inner = (torch.optim.SGD(each.parameters(), 0.1) for each in (*replicas, model))
    rank, choices = dist.get_rank(), random.Random(draw.seed).choices

    def train(network, optimizer, batches):
        for x in batches:
            optimizer.zero_grad()
            (network(x) - x).square().mean().backward()
            optimizer.step()

    with mt.DistributedOptimizer(inner, model, synchronizer=mt.LocalSGD(every=99)) as optimizer:
        for _ in range(draw.epochs):
            data = [torch.randn(count, BATCH, WIDTH) for count in choices([1, 2, 14], k=size)]
            train(model, optimizer, data[rank])
            optimizer.synchronize()
            for each in zip(replicas, plain, data, strict=True):
                train(*each)
            mean = sum(map(flat, replicas)) / size
            for replica in replicas:
                torch.nn.utils.vector_to_parameters(mean.clone(), replica.parameters())
    check("unequal steps give the mean", torch.allclose(flat(model), mean, atol=1e-6))


@mock.patch.object(sys, "argv", ["train.py", "--flag", "1"])
def run(folder, frameworks, seeds):
    """Check the draws in an initialized process group; return those that failed."""
    failed = []
    for framework in frameworks:
        start = importlib.import_module(f"generated_{MODULES[framework]}").start
        gc.freeze()  # the frameworks collect garbage in every start
        for seed in seeds:
            draw, verdict = draw_program(framework, seed), "passed"
            try:
                for test in (check_evaluation, check_resume, check_change, check_unequal_steps):
                    with alarms() as texts:
                        test(start, draw, Path(folder, f"{framework}-{seed}"))
                    check(f"no false alarm, but {texts}", not texts)
            except AssertionError as error:
                failed.append(verdict := f"FAILED: {error}; {draw}")
            if dist.get_rank() == 0:
                print(f"{framework} {seed} {verdict}", flush=True)
    dist.barrier()
    return failed


if __name__ == "__main__":
    mt.allow("finished_run")  # this process stands for many starts
    warnings.simplefilter("ignore")
    dist.init_process_group()
    first, count = map(int, sys.argv[3:])
    sys.exit(bool(run(sys.argv[1], sys.argv[2].split(","), range(first, first + count))))
