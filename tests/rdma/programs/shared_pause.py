"""One of two jobs that time the ends of rounds: shared_pause.py DIRECTORY 0|1 dense|int8 ROUNDS.

After each round, they move the same bytes with plain reads and writes. Each prints a line a round.
"""

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import mpitrain as mt
from mpitrain.shared_run import member
from mpitrain.shared_run.store import Store

root, me, method, rounds = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3], int(sys.argv[4])
BLOCK = [768 * count for count in (2304, 768, 3072, 3072, 3, 4, 1, 1, 1, 1, 1, 1)]
DISTILGPT2 = [768 * 50257, 768 * 1024, *BLOCK * 6, 768, 768]
buffer, store = memoryview(bytearray(os.urandom(1 << 20))), Store(root / "run")


def barrier(name):
    (root / f"{name}.{me}").touch()
    while f"{name}.{1 - me}" not in os.listdir(root):
        time.sleep(0.02)


def write(name, nbytes, durable):
    with open(root / name, "wb", buffering=0) as file:
        while nbytes:
            nbytes -= file.write(buffer[:nbytes])
        if durable:
            os.fsync(file.fileno())


def read(name):
    with open(root / name, "rb", buffering=0) as file:
        while file.readinto(buffer):
            pass


def nfs_bytes():
    """Return what this node has read from NFS servers and written to them."""
    rows = map(str.split, Path("/proc/self/mountstats").read_text().splitlines())
    return sum(int(row[5]) + int(row[6]) for row in rows if row[:1] == ["bytes:"])


def time_copy(verdict):
    """Both write a delta. The merger reads the other's and writes a mean, which the other reads."""
    number, merges = verdict.round, verdict.merger == run.job
    barrier(f"ended{number}")
    nbytes = os.path.getsize(store.locate(f"work/{number}.mean.{verdict.merger}"))
    state_nbytes = 0
    with suppress(FileNotFoundError), store.open(f"step-{number + 1:08d}.h5") as file:
        state_nbytes = file.seek(0, os.SEEK_END)
    start = time.perf_counter()
    write(f"delta{number}-{me}", nbytes, durable=False)
    barrier(f"written{number}")
    if merges:
        read(f"delta{number}-{1 - me}")
        write(f"mean{number}-{me}", nbytes, durable=True)
    barrier(f"merged{number}")
    if not merges:
        read(f"mean{number}-{1 - me}")
    elif state_nbytes:
        write(f"state{number}-{me}", state_nbytes, durable=True)
    seconds = time.perf_counter() - start
    barrier(f"copied{number}")
    for path in root.glob(f"*-{me}"):
        path.unlink()
    return {"copy": seconds, "nbytes": nbytes, "state_nbytes": state_nbytes, "merges": merges}


class Drift(torch.optim.SGD):
    """Changes every weight cheaply, and ends its step when the other job does."""

    @torch.no_grad()
    def step(self, closure=None):
        change = torch.randn(768)
        for param in model:
            param.view(-1, 768).copy_(change)
        barrier(f"stepped{run.round}")


member.patience = lambda seconds: 600.0  # the barriers need both jobs in every round
mt.init()
root.mkdir(exist_ok=True)
model = torch.nn.ParameterList(torch.zeros(count) for count in DISTILGPT2)
run = mt.SharedRun(store.path, samples=10**9, save_every=3)
optimizer = mt.DistributedOptimizer(
    Drift(model.parameters()),
    model,
    synchronizer=mt.LocalSGD(every=1, between=run),
    compressor=None if method == "dense" else method,
)
sampler = mt.Sampler(1000, 1)
for _ in run.batches(sampler, DataLoader(range(1000), batch_sampler=sampler)):
    if run.round == rounds:
        break
    waited, moved = run.waited, nfs_bytes()
    optimizer.zero_grad()
    model[-1].sum().backward()
    optimizer.step()
    verdict = store.verdict(run.round - 1)
    assert len(verdict.counted) == 2, verdict
    row = {"round": verdict.round, "pause": run.waited - waited, "nfs": nfs_bytes() - moved}
    print(
        json.dumps(row | time_copy(verdict) | run._rounds._member.seconds) + "\n",
        end="",
        flush=True,
    )
