"""Each test is a process's whole life, and must not leave it a loop or a signal handler."""

import warnings

import pytest

from mpitrain.errors import MPITrainWarning
from mpitrain.run import left, requests


@pytest.fixture(autouse=True)
def own_process(monkeypatch):
    monkeypatch.setattr("os.fsync", lambda descriptor: None)  # most of a small save's time
    with warnings.catch_warnings():
        warnings.simplefilter("error", MPITrainWarning)
        yield
    if loop := getattr(left._thread, "left", None):
        loop.forget()


@pytest.fixture
def slow_steps(monkeypatch):
    """Poll in every step, as a run does whose steps take 50 ms or more."""
    monkeypatch.setattr(requests, "MOST_STEPS", 1)
