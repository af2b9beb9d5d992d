"""Files of other nodes are soon seen, although NFS remembers that they were not there."""

import json
import os
import threading
import time
from types import SimpleNamespace

import pytest

from mpitrain.checkpoint.writing import exchange
from mpitrain.executors.engine import control
from mpitrain.runtime.preemption import outcome
from mpitrain.utils import filesystem, request_files


@pytest.fixture
def nfs(tmp_path, monkeypatch):
    """The directory, as on an NFS client: a name once missing stays so until that is opened."""
    missing, real_open, real_exists, opened = set(), open, os.path.exists, os.open

    def look(path):
        if str(path) in missing or not real_exists(path):
            missing.add(str(path))
            return False
        return True

    def open_file(path, *rest, **options):
        if str(path).startswith(str(tmp_path)) and not rest and not look(path):
            raise FileNotFoundError(path)
        return real_open(path, *rest, **options)

    def open_descriptor(path, *rest, **options):
        if str(path) == str(tmp_path):
            missing.clear()
        return opened(path, *rest, **options)

    monkeypatch.setattr("builtins.open", open_file)
    monkeypatch.setattr(os.path, "exists", look)
    monkeypatch.setattr(os, "open", open_descriptor)
    monkeypatch.setattr(filesystem, "REFRESH_SECONDS", 0.05)
    return tmp_path


def elsewhere(path, text):
    """Make a file as another node does: nothing here is told of it."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
    os.write(descriptor, text.encode())
    os.close(descriptor)


def test_a_writer_hears_of_another_nodes_part(nfs):
    job = SimpleNamespace(name="save", path=str(nfs / "save"), directory=str(nfs))
    late = threading.Timer(0.1, elsewhere, [f"{job.path}.part-0001", json.dumps([1, 2])])
    late.start()
    assert exchange.ask(job, "part-0001") == [1, 2]
    late.join()


def test_the_launcher_reads_the_outcome_that_a_rank_of_another_node_left(nfs):
    """It has looked before: an earlier run's outcome is removed at the start."""
    assert outcome.read(str(nfs)) is None
    elsewhere(nfs / "outcome", "stop\nasked to stop\n")
    assert outcome.read(str(nfs)) == ("stop", "asked to stop")


def test_a_request_to_stop_from_another_node_is_heeded(nfs, monkeypatch):
    monkeypatch.setattr(request_files, "POLL_SECONDS", 0.0)
    lane = SimpleNamespace(
        all_reduce=lambda flat, op, what: SimpleNamespace(wait=lambda: None), digest=0
    )
    asked = control.Control(lane, [lane], str(nfs))
    assert not asked.finish().stop and outcome.asked(str(nfs)) is None
    elsewhere(nfs / "stop", "requeue\nwhy\n")
    time.sleep(0.06)
    assert asked.finish().stop
    assert outcome.asked(str(nfs)) == ("requeue", "why")
