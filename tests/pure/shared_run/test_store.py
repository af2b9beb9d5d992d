"""The parts of a shared run that the simulation replaces, on real files and processes."""

import os
import signal
import time
from pathlib import Path

import pytest

from mpitrain.checkpoint.reading.opening import Lister, open_index
from mpitrain.shared_run.store import Store


def test_a_heartbeat_renews_a_file(tmp_path, monkeypatch):
    monkeypatch.setattr("mpitrain.shared_run.store.HEARTBEAT_SECONDS", 0.001)
    store, deadline = Store(tmp_path), time.monotonic() + 20
    store.touch("saver")
    os.utime(tmp_path / "saver", (0, 0))
    assert store.modified("saver") == 0 and store.modified("missing") is None
    with store.heartbeat("saver"):
        while not store.modified("saver"):
            assert time.monotonic() < deadline


@pytest.mark.long
def test_a_stop_signal_to_all_processes_spares_the_opening_of_a_checkpoint():
    path = str(Path(__file__).parents[1] / "released/shared-run/step-00000001.h5")
    (lister := Lister()).start(path)
    (process := lister._process).send_signal(signal.SIGTERM)
    assert open_index(path, lister).step == 1 and process.returncode == 0
