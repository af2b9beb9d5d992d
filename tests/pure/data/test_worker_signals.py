"""protect_workers within one process; tests/system has the stops."""

import multiprocessing
import os
import signal
import subprocess
import time
from contextlib import nullcontext

import pytest
from torch.utils.data import DataLoader, _utils
from torchdata.stateful_dataloader import StatefulDataLoader

import mpitrain as mt
from mpitrain.data import worker_signals
from mpitrain.runtime import loader_workers

FORKED = {"num_workers": 1, "multiprocessing_context": "fork"}


def signal_worker(batch):
    subprocess.run(f"kill -TERM {os.getpid()}", shell=True, check=True)
    return batch


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_workers_survive_sigterm_in_every_loop(kind):
    loader = mt.protect_workers(kind(range(2), collate_fn=signal_worker, **FORKED))
    assert list(loader) == list(mt.protect_workers(loader)) == [[0], [1]]


class LazyLoader(DataLoader):
    def __iter__(self):
        yield from super().__iter__()


@pytest.mark.parametrize("kind", [DataLoader, LazyLoader])
def test_batches_protects_all_loops_and_leaves_the_loaders_context(kind):
    sampler = mt.Sampler(2, 1, shuffle=False)
    loader = kind(range(2), batch_sampler=sampler, collate_fn=signal_worker, **FORKED)
    context = loader.multiprocessing_context
    for _ in sampler.epochs(1):
        seen = [(batch, loader.multiprocessing_context) for _, batch in sampler.batches(loader)]
        assert list(loader) == [[0], [1]], "a direct loop is protected too"
    assert seen == [([0], context), ([1], context)] and loader.multiprocessing_context is context


def test_a_stuck_worker_ends_with_its_loop(monkeypatch):
    def hang(batch):
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # as if in C code
        stuck.set()
        time.sleep(100)

    monkeypatch.setattr(_utils, "MP_STATUS_CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(worker_signals, "EXIT_SECONDS", 0.05)
    stuck, others = multiprocessing.Event(), multiprocessing.active_children()
    batches = iter(mt.protect_workers(DataLoader(range(2), collate_fn=hang, **FORKED)))
    (worker,) = set(multiprocessing.active_children()).difference(others)
    assert stuck.wait(30)
    del batches
    worker.join(30)
    assert worker.exitcode == -signal.SIGKILL


def test_it_says_what_it_cannot_protect():
    with pytest.raises(mt.errors.UsageError, match=r"loader=\[1\]: pass the torch DataLoader"):
        mt.protect_workers([1])
    list(loader := DataLoader(range(2), persistent_workers=True, **FORKED))
    with pytest.warns(UserWarning, match="before its first loop"):
        mt.protect_workers(loader)


@pytest.mark.filterwarnings("error:this DataLoader's workers")
@pytest.mark.parametrize(
    ("use", "protect", "warns"),
    [
        (StatefulDataLoader.state_dict, mt.protect_workers, True),
        (iter, mt.protect_workers, True),
        (worker_signals.start, mt.protect_workers, False),
        (StatefulDataLoader.state_dict, worker_signals.protect_if_loader, False),
        (list, mt.protect_workers, False),
    ],
)
def test_the_running_workers_of_a_stateful_loader_are_noticed(use, protect, warns):
    use(loader := StatefulDataLoader(range(2), **FORKED))
    with pytest.warns(UserWarning, match="run already") if warns else nullcontext():
        protect(loader)
    assert list(loader) == [0, 1]


def test_the_launcher_names_the_remedy_for_an_unprotected_worker(monkeypatch):
    monkeypatch.setattr(loader_workers.polling, "active", True)
    for name in "Terminated", "Killed":
        error = RuntimeError(f"DataLoader worker (pid 7) is killed by signal: {name}. ")
        assert ("protect_workers" in str(loader_workers.explain(error))) == (name == "Terminated")
