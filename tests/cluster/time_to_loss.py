"""Measure the README's chart on two emulated nodes. Root only, on an idle machine.

    python tests/cluster/time_to_loss.py FOLDER

It chooses the learning rate, the link rates and each method's options with seed 0, and then trains
with three other seeds. FOLDER keeps the results of `mpitrain bench finetune`, so a second start
continues. FOLDER/time_to_loss.csv has all curves; `make figures` draws the copy in docs/figures.

Links. GPT-2 has 652 MB of gradients, and its backward takes 46 ms on an A800 (profile of
trl730109/DreamDDP); we add half for forward. Sending them takes 7.6 times as long at 10 Gbit/s, and
76 times at 1 Gbit/s. Here 86 and 8.6 Mbit/s gave those ratios, for a step of 24 ms. In the final
runs a step took 16 to 22 ms, so the ratios were up to half higher. No latency is added.

Training. `mpitrain bench finetune` trains a Llama of 0.5 M float32 parameters from scratch on the
bytes of Python's language reference: 2 sequences of 128 per rank, AdamW, clipping at 1. DDP runs
over gloo. For each seed, all get the same weights and batches.

Tuning, with seed 0. All use default buckets and DDP's best learning rate of four, 0.001. mpitrain,
PowerSGD and post-local SGD each get five trials per link. All sets were revised; mpitrain's once,
after seeds 1 to 3 showed it only level with post-local SGD on the slower link. The curves include
the trials.

Timing. Start-up and evaluation are not timed. 64 held-out sequences are evaluated every 32 steps,
or after each longer round. Times are interpolated, so post-local SGD's are the least exact. DDP and
fp16, which the link bounds, run separately and end after 320 steps.

Torch's PowerSGD must begin with two uncompressed steps, which take 0.4 and 4 s. It is limited to
one bucket in flight, without which it deadlocks on gloo.
"""

import argparse
import csv
import json
import os
import runpy
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import torch
import transformers
from emulated import ROOT, Cluster

FIGURE = runpy.run_path(str(ROOT / "docs/figures/time_to_loss.py"))
STEPS, SEEDS = FIGURE["STEPS"], FIGURE["SEEDS"]
LEARNING_RATES = 5e-4, 1e-3, 2e-3, 4e-3
# GPT-2 on an A800, from trl730109/DreamDDP. Forward was not published; here it is half of backward.
GPT_BYTES, GPT_SECONDS = 4 * 163_037_184, 1.5 * 0.046
# An idle link saves up tokens. The default bucket would let a compressed message pass at once.
BUCKET = "burst 4kb limit 8mb"
UNCOMPRESSED = "gloo:dense", "gloo:fp16"
# For each real link in Gbit/s: five trials for mpitrain, and five for each hook that has options.
TRIALS = {
    10: [
        [
            "optimizer:local_sgd(every=16)+int4",
            "optimizer:local_sgd(every=8)+int4",
            "optimizer:diloco(every=8,lr=1,momentum=0.3)+int4",
            "optimizer:cocod(every=8)+int4",
            "optimizer:sparse_loco(every=4)",
        ],
        [f"gloo:power_sgd(rank={rank})" for rank in (2, 4, 6, 8, 12)],
        [f"gloo:local_sgd(every={every})" for every in (32, 64, 128, 192, 256)],
    ],
    1: [
        [
            "optimizer:local_sgd(every=32)+int4",
            "optimizer:diloco(every=32,lr=1,momentum=0.3)+int4",
            "optimizer:local_sgd(every=64)+int4",
            "optimizer:sparse_loco(every=8)",
            "optimizer:sparse_loco(every=16)",
        ],
        [f"gloo:power_sgd(rank={rank})" for rank in (1, 2, 3, 4, 6)],
        [f"gloo:local_sgd(every={every})" for every in (96, 128, 192, 256, 320)],
    ],
}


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
    """The runs in one folder."""

    def __init__(self, folder, cluster):
        self.folder, self.cluster = folder, cluster
        self.points = []
        for seed in (0, *SEEDS):
            self.nbytes = save_model(folder / f"model-{seed}", seed)
        self.rates, self.lr, self.target = {0: "none"}, None, None

    def train(self, name, link, seed, contenders, cluster=None, **options):
        """Return {contender: evaluations}, from the folder if they are there."""
        cluster, path = cluster or self.cluster, self.folder / f"{name}-{link}-{seed}.json"
        options = {"lr": self.lr, "steps": STEPS, "target": 0, "seed": seed} | options
        options |= {"eval-from": 32, "eval-every": 32, "held-out": 64, "json": f"{path}.part"}
        options |= {"model": self.folder / f"model-{seed}", "contenders": ",".join(contenders)}
        if not path.exists():
            cluster.shape(self.rates[link], bucket=BUCKET)
            flags = ["--interleave", *(f"--{key}={value}" for key, value in options.items())]
            print(cluster.launch((1, 1), "bench.py", "finetune", *flags, timeout=3000), flush=True)
            Path(options["json"]).rename(path)
        rows = json.loads(path.read_text())["rows"]
        curves = {row["contender"]: row["evaluations"] for row in rows}
        assert curves.keys() == set(contenders), f"{path} has other contenders: use a new folder"
        for contender, curve in curves.items():
            run = [link, self.rates[link], seed, options["lr"], contender]
            for point in curve:
                self.points.append([*run, *(round(value, 4) for value in point.values())])
        return curves

    def calibrate(self):
        """Choose the learning rate for plain DDP, and scale the links to this machine's speed."""
        losses = {
            lr: self.train(f"lr{lr}", 0, 0, ["gloo:dense"], lr=lr)["gloo:dense"][-1]["loss"]
            for lr in LEARNING_RATES
        }
        self.lr = min(losses, key=losses.get)
        self.target = losses[self.lr]
        seconds = self.train("step", 0, 0, ["none"])["none"][-1]["seconds"] / STEPS
        for link in TRIALS:
            rate = link * 1e6 * (self.nbytes / seconds) / (GPT_BYTES / GPT_SECONDS)
            self.rates[link] = f"{rate:.0f}kbit"

    def pilot(self, link, method):
        """Return the fastest of a method's trials."""
        trials = TRIALS[link][method]
        curves = self.train(f"pilot{method}", link, 0, trials, steps=2 * STEPS, target=self.target)
        ranking = {
            name: (FIGURE["reach"](curve, self.target), curve[-1]["loss"])
            for name, curve in curves.items()
        }
        return min(trials, key=ranking.get)

    def uncompressed(self):
        """Train DDP and the fp16 hook.

        On the slow link they compute for under 3 % of the time, so the seeds run side by side.
        """
        for seed in SEEDS:
            self.train("plain", 10, seed, UNCOMPRESSED)
        with ExitStack() as stack, ThreadPoolExecutor() as pool:
            runs = []
            for seed in SEEDS:
                cluster = stack.enter_context(Cluster(2, f"seed{seed}.{os.getpid()}"))
                runs.append(pool.submit(self.train, "plain", 1, seed, UNCOMPRESSED, cluster))
            for run in runs:
                run.result()


def main():
    """Measure what the folder lacks, and write the curves."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path, help="for the models and results")
    folder = parser.parse_args().folder.resolve()
    with Cluster(2) as cluster:
        study = Study(folder, cluster)
        study.calibrate()
        winners = {link: [study.pilot(link, method) for method in range(3)] for link in TRIALS}
        study.uncompressed()
        for link, seed in product(TRIALS, SEEDS):
            study.train("tuned", link, seed, ["none", *winners[link]], steps=2 * STEPS)
    with (folder / "time_to_loss.csv").open("w") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(["link", "rate", "seed", "lr", "contender", "step", "seconds", "loss"])
        writer.writerows(sorted(study.points))
    print(FIGURE["table"](folder / "time_to_loss.csv"))


if __name__ == "__main__":
    main()
