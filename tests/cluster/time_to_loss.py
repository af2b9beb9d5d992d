"""Measure the README's chart on four emulated nodes. Root only, on an idle machine.

    python tests/cluster/time_to_loss.py FOLDER

FOLDER keeps the results of `mpitrain bench finetune`, so a second start continues.
FOLDER/time_to_loss.csv has all curves; `make figures` draws the copy in docs/figures.

Links. GPT-2 has 652 MB of gradients, and its backward takes 46 ms on an A800 (profile of
trl730109/DreamDDP); we add half for forward. Sending them once takes 7.6 times as long at
10 Gbit/s, and 76 times at 1 Gbit/s. Our links have the same ratios. No latency is added.

Training. A Llama of 0.5 M float32 parameters trains from scratch on the bytes of Python's standard
library: 2 sequences of 64 per rank, AdamW at a constant rate, clipping at 1. DDP runs over gloo.
Forward and backward are padded to 80 ms, so that two cores can stand for four nodes. What DDP sends
in that time is hidden; the optimizer and mpitrain's encoding come on top.

Tuning, with seed 0, without padding or a limit on the link. Each family gets three rates, two more
betas at the best rate, and then its other options: eight trials for a hook, and seven for mpitrain,
which sets its own beta. They are ranked by the time to DDP's loss that their steps and bytes imply.

Timing, with three other seeds. Start-up and evaluation are not timed. 128 held-out sequences are
evaluated every 24 steps, or after each longer round, and times are interpolated. mpitrain is timed
from start to end. For the others, which would take hours, 4 to 24 steps or one round are timed, and
the losses come from a run without padding or a limit.

Torch's PowerSGD must begin with two uncompressed steps. It is limited to one bucket in flight,
without which it deadlocks on gloo.
"""

import argparse
import csv
import json
import runpy
import sysconfig
from collections import defaultdict
from itertools import product
from pathlib import Path
from statistics import mean
from typing import NamedTuple

import torch
import transformers
from emulated import ROOT, Cluster

FIGURE = runpy.run_path(str(ROOT / "docs/figures/time_to_loss.py"))
STEPS, SEEDS, LINKS = FIGURE["STEPS"], FIGURE["SEEDS"], FIGURE["LINKS"]
NODES, PAD, MAX_STEPS, TEXT_BYTES = 4, 0.08, 1152, 600_000
RATES, BETAS = (1e-3, 5e-4, 2e-3), (0.8, 0.6, 0.9)
GPT_BYTES, GPT_SECONDS = 4 * 163_037_184, 1.5 * 0.046
# An idle link saves up tokens. The default bucket would let a compressed message pass at once.
BUCKET = "burst 4kb limit 8mb"
FAMILIES = {  # rate and beta are tuned with the first option
    "none": [None],
    "gloo:power_sgd(rank={})": [4, 1, 2, 8],
    "gloo:local_sgd(every={})": [48, 24, 96, 192],
    "optimizer:one_bit_diloco(every={})": [4, 8],
}
OVERLAP = "optimizer:one_bit_diloco(every={},overlap=True)", [2, 4, 5]  # at the last one's rate


class Run(NamedTuple):
    contender: str
    lr: float = RATES[0]
    beta: float = BETAS[0]
    seed: int = 0
    steps: int = MAX_STEPS


def is_ours(run):
    return run.contender.startswith("optimizer:")


def save_model(folder, seed):
    """Save a Llama with random weights and a byte tokenizer; return the bytes of its gradients."""
    torch.manual_seed(seed)
    config = transformers.LlamaConfig(
        vocab_size=259,
        hidden_size=128,
        intermediate_size=384,
        num_hidden_layers=2,
        num_attention_heads=4,
    )
    model = transformers.LlamaForCausalLM(config)
    model.save_pretrained(folder)
    transformers.ByT5Tokenizer(extra_ids=0).save_pretrained(folder)
    return 4 * model.num_parameters()


class Study:
    """The runs in one folder. Link 0 has no limit, and its steps are not padded."""

    def __init__(self, folder, cluster):
        self.folder, self.cluster = folder, cluster
        self.targets, self.curves = {}, {}  # by seed; by link and run
        for seed in (0, *SEEDS):
            nbytes = save_model(folder / f"model-{seed}", seed)
        self.rates = {link: link * 1e9 * nbytes / PAD * GPT_SECONDS / GPT_BYTES for link in LINKS}
        files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        (folder / "text").write_text("".join(map(Path.read_text, files))[:TEXT_BYTES])

    def train(self, runs, link=0):
        """Return the result of each run, from the folder if it is there."""
        paths = {run: self.folder / "-".join(map(str, (link, *run))) for run in runs}
        missing = defaultdict(list)  # by the number of nodes
        for run in (run for run, path in paths.items() if not path.exists()):
            options = run._asdict() | {"json": paths[run], "pad": PAD if link else 0}
            options |= {"contenders": options.pop("contender"), "data": self.folder / "text"}
            options |= {"model": self.folder / f"model-{run.seed}", "context": 64, "held-out": 128}
            options |= {"eval-from": 24, "eval-every": 24, "target": self.targets.get(run.seed, 0)}
            nodes = 2 if run.contender == "none" else NODES  # ranks that train alone need no peers
            missing[nodes].append(
                json.dumps([f"--{key}={value}" for key, value in options.items()])
            )
        for nodes, flags in missing.items():
            self.cluster.shape(f"{self.rates[link]:.0f}bit" if link else "none", bucket=BUCKET)
            print(self.cluster.launch([1] * nodes, "finetune_runs.py", *flags, timeout=3000))
        return {run: json.loads(path.read_text()) for run, path in paths.items()}

    def best(self, families, link=LINKS[0]):
        """Return the best of each list of trials."""
        results = self.train(sum(families, []))

        def score(run):
            curve = results[run]["evaluations"]
            self.curves[0, run] = curve[-1:]
            nbytes = results[run]["sent"] or results[run]["interface"]
            sending = 8 * nbytes / curve[-1]["step"] / self.rates[link]
            step = max(PAD, sending) if "overlap" in run.contender else PAD + sending
            return step * FIGURE["reach"](curve, self.targets.get(0, 0), "step"), curve[-1]["loss"]

        return [min(trials, key=score) for trials in families]

    def tune(self, runs):
        runs = self.best([[run._replace(lr=lr) for lr in RATES] for run in runs])
        trials = [[run._replace(beta=beta) for beta in BETAS] for run in runs]
        return self.best([each[:1] if is_ours(each[0]) else each for each in trials])

    def choose(self):
        """Set the target losses, and return the tuned runs for each link."""
        (dense,) = self.tune([Run("gloo:dense", steps=STEPS)])
        results = self.train([dense._replace(seed=seed) for seed in (0, *SEEDS)])
        self.targets = {run.seed: row["evaluations"][-1]["loss"] for run, row in results.items()}
        alone, *others = (Run(name.format(values[0])) for name, values in FAMILIES.items())
        tuned = self.tune([alone._replace(steps=MAX_STEPS * 3 // 2), *others])
        pairs = zip([*tuned, tuned[-1]], [*FAMILIES.items(), OVERLAP], strict=True)
        trials = [
            [run._replace(contender=name.format(value)) for value in values]
            for run, (name, values) in pairs
        ]
        fp16 = dense._replace(contender="gloo:fp16", steps=MAX_STEPS)
        return {link: [dense, fp16, *self.best(trials, link)] for link in LINKS}

    def measure(self, link, runs):
        """Record the curves of `runs` for all seeds."""
        seeded = [run._replace(seed=seed) for seed, run in product(SEEDS, runs)]
        timed = {run: run for run in seeded if is_ours(run)}
        untimed = self.train([run for run in seeded if run not in timed])
        for run in untimed:
            bound_by_link = run.contender in ("gloo:dense", "gloo:fp16")
            first_round = untimed[run]["evaluations"][0]["step"]
            timed[run] = run._replace(seed=0, steps=4 if bound_by_link else first_round)
        results = self.train(timed.values(), link)
        for run in seeded:
            self.curves[link, run] = untimed.get(run, results[timed[run]])["evaluations"]
            seconds = results[timed[run]]["step_seconds"]
            first = 0 if "every" in run.contender else 2  # steps that differ from the later ones
            for point in self.curves[link, run] if run in untimed else ():
                point["seconds"] = sum(seconds[:first]) + (point["step"] - first) * mean(
                    seconds[first:]
                )


def main():
    """Measure what the folder lacks, and write the curves."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path, help="for the models and results")
    folder = parser.parse_args().folder.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    with Cluster(NODES, shared=[folder]) as cluster:
        study = Study(folder, cluster)
        for link, runs in study.choose().items():
            study.measure(link, runs)
    with (folder / "time_to_loss.csv").open("w") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(["link", "contender", "lr", "beta", "seed", "step", "seconds", "loss"])
        for (link, run), curve in sorted(study.curves.items()):
            for point in curve:
                writer.writerow([link, *run[:4], *(round(value, 4) for value in point.values())])
    print(FIGURE["table"](folder / "time_to_loss.csv"))


if __name__ == "__main__":
    main()
