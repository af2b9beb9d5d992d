"""Both ways to ask for a stop, in one process: repeated signals, and notebooks."""

import signal
import sys

import pytest
import torch

import mpitrain as mt
from mpitrain.comm.threaded import Comm, Rendezvous
from mpitrain.runtime.preemption import ending, signals


@pytest.fixture(params=["stop_requested", "should_stop"])
def step(monkeypatch, request):
    """Return a function that makes a step and reads the flag. The handlers are put back."""
    monkeypatch.setattr(signals.polling, "active", False)
    handlers = {number: signal.getsignal(number) for number in ending.SIGNALS}
    signal.signal(signal.SIGINT, signal.default_int_handler)
    model = torch.nn.Linear(1, 1)
    comm = Comm(Rendezvous(1, False, 60, None), 0)
    optimizer = mt.DistributedOptimizer(torch.optim.SGD(model.parameters()), model, comm)

    def step():
        model(torch.ones(1)).backward()
        optimizer.step()
        return mt.should_stop(comm) if request.param == "should_stop" else optimizer.stop_requested

    yield step
    for number, handler in handlers.items():
        signal.signal(number, handler)


def test_the_sigterm_that_slurm_repeats_does_not_end_the_save(step, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    assert not step()
    signal.raise_signal(signal.SIGTERM)
    assert callable(signal.getsignal(signal.SIGTERM)) and step() and step()


def test_a_notebook_trains_again_after_an_interrupt(step, monkeypatch):
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    for _ in range(2):
        signal.signal(signal.SIGINT, signal.default_int_handler)  # as ipykernel does for a cell
        assert not (step() or step())
        signal.raise_signal(signal.SIGINT)
        assert step()
