"""Loader workers and stop signals within one process; tests/system has the stops."""

import multiprocessing
import os
import signal
import subprocess
import sys
import time

import pytest
from torch.utils.data import DataLoader, _utils
from torchdata.stateful_dataloader import StatefulDataLoader

import mpitrain as mt
from mpitrain.runtime import worker_signals

FORKED = {"num_workers": 1, "multiprocessing_context": "fork"}


def signal_worker(batch):
    subprocess.run(f"kill -TERM {os.getpid()}", shell=True, check=True)
    return batch


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_workers_survive_sigterm_in_every_loop(kind):
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    loader = kind(range(2), collate_fn=signal_worker, **FORKED)
    assert list(loader) == list(mt.protect_workers(loader)) == [[0], [1]]
    assert signal.pthread_sigmask(signal.SIG_BLOCK, []) == mask


def test_a_stuck_worker_ends_with_its_loop(monkeypatch):
    def hang(batch):
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # as if in C code
        stuck.set()
        time.sleep(100)

    monkeypatch.setattr(_utils, "MP_STATUS_CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(worker_signals, "EXIT_SECONDS", 0.05)
    stuck, others = multiprocessing.Event(), multiprocessing.active_children()
    batches = iter(DataLoader(range(2), collate_fn=hang, **FORKED))
    (worker,) = set(multiprocessing.active_children()).difference(others)
    assert stuck.wait(30)
    del batches
    worker.join(30)
    assert worker.exitcode == -signal.SIGKILL


def test_protect_workers_takes_only_a_loader():
    with pytest.raises(mt.errors.UsageError, match=r"loader=\[1\]: pass the torch DataLoader"):
        mt.protect_workers([1])


@pytest.mark.long
def test_the_programs_import_protects_workers_and_that_of_torch_does_not():
    program = f"""
import multiprocessing, torch
def start():
    before = set(multiprocessing.active_children())
    loop = iter(torch.utils.data.DataLoader(range(9), **{FORKED}))
    (worker,) = set(multiprocessing.active_children()) - before
    print(hasattr(worker, "{worker_signals.PROTECTED}"))
    return loop  # its worker must end at the exit
early = start()
import mpitrain.backend
late = start()
assert mpitrain.backend.register and mpitrain.__spec__.loader.get_code
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=100)
    assert (done.returncode, done.stdout.split()) == (0, [b"False", b"True"]), done.stderr
