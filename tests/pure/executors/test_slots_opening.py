"""Who may share slots: ranks of one node that see the same file and each other's processes."""

import threading
from types import SimpleNamespace

import pytest
from patience import PATIENCE

from mpitrain.executors.runners import node

LIBRARY = SimpleNamespace(
    mt_slots_nbytes=lambda size, chunk: 4096,
    mt_slots_open=lambda place, rank, *_: rank + 1,
    mt_streaming_pays=lambda: True,
    mt_slots_close=lambda address: None,
)


@pytest.fixture(autouse=True)
def nothing_was_said(monkeypatch):
    monkeypatch.setattr(node, "_warned", set())


def opened(size, where):
    """Open slots on `size` ranks, which are threads; return what each has got."""
    values, barrier, found = [None] * size, threading.Barrier(size), [None] * size

    def run(rank):
        def share(value):
            values[rank] = value
            barrier.wait(PATIENCE)
            told = list(values)
            barrier.wait(PATIENCE)
            return told

        found[rank] = node.open_slots(LIBRARY, share, rank, list(range(size)), where=str(where))

    threads = [
        threading.Thread(target=run, args=[rank], name=f"rank {rank}") for rank in range(size)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(PATIENCE)
    return found


def test_ranks_of_a_node_share_one_mapping_and_leave_no_file(tmp_path):
    slots = opened(3, tmp_path)
    assert [one.address for one in slots] == [1, 2, 3] and not list(tmp_path.iterdir())
    slots[0]._memory[:5] = b"hello"
    assert slots[2]._memory[:5] == b"hello"
    for one in slots:
        one.close()
        assert one.address is None


def test_ranks_that_do_not_see_each_others_processes_are_refused(tmp_path, monkeypatch, capfd):
    """They would take each other for dead: a process is looked for by its number."""
    monkeypatch.setattr(node, "process_space", lambda: threading.current_thread().name)
    assert opened(2, tmp_path) == [None, None]
    assert "one PID namespace (docker: --pid=host)" in capfd.readouterr().err


def test_what_one_rank_cannot_no_rank_does_and_it_is_said_once(tmp_path, capfd):
    tmp_path.rmdir()
    assert opened(2, tmp_path) == opened(2, tmp_path) == [None, None]
    (line,) = capfd.readouterr().err.splitlines()
    assert "cannot map 1 MiB of /dev/shm" in line and "--shm-size" in line


def test_too_many_ranks_on_any_node_are_told_once_without_communication(capfd):
    nodes = (0,) * 3 + (1,) * 257
    for _lane in range(3):
        assert not any(node.open_sets(LIBRARY, None, rank, nodes, 2) for rank in range(260))
    (line,) = capfd.readouterr().err.splitlines()
    assert "257 ranks on a node; shared memory supports 256" in line
