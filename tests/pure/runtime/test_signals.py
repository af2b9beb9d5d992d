"""A signal reaches its handler between collectives, however late the forwarding thread runs."""

import signal
import threading
import time
from collections import deque
from types import SimpleNamespace

from mpitrain.executors.engine.seat import Seat
from mpitrain.runtime.preemption import outcome, requests, signals


class IdleEngine:
    """An engine, and its seat, with nothing in flight."""

    catch_up = Seat.catch_up

    def __init__(self):
        self.seat, self.put_off = self, deque()

    def is_inside(self, thread):
        return False


def test_the_first_collective_after_the_agreed_time_runs_the_handler(monkeypatch, tmp_path):
    engine, handled = IdleEngine(), []
    stalled, resumed = threading.Event(), threading.Event()
    due = time.time() + 3600
    forwarder = signals.Forwarder(str(tmp_path), 2)
    monkeypatch.setattr(signals, "_engines", [engine])
    monkeypatch.setattr(signals, "polling", signals.Polling())
    monkeypatch.setattr(forwarder._closed, "wait", lambda _: stalled.set() or resumed.wait(60))
    before = signal.signal(signal.SIGUSR1, lambda *_: handled.append(True))
    thread = threading.Thread(target=forwarder._send, args=(signal.SIGUSR1, due))
    thread.start()
    try:
        assert stalled.wait(60)
        engine.catch_up()
        assert not handled
        monkeypatch.setattr(time, "time", lambda: due)
        engine.catch_up()
        assert handled == [True] and forwarder.sent and not engine.put_off
    finally:
        resumed.set()
        thread.join()
        signal.signal(signal.SIGUSR1, before)


def test_the_job_polls_for_a_request_as_often_on_any_number_of_nodes(monkeypatch, tmp_path):
    now, polls, asked = [0.0], [], outcome.asked
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    monkeypatch.setattr(outcome, "asked", lambda run_dir: polls.append(1) or asked(run_dir))
    for nodes in (2, 5):
        run_dir, ranks = tmp_path / str(nodes), []
        run_dir.mkdir()

        def wake_nodes(ranks=ranks):
            for _, watch in ranks[3::3]:
                watch.monitor.woken = True

        for rank in range(3 * nodes):
            shm = str(run_dir / f"node-{rank // 3}")
            monkeypatch.setattr(requests.node_state, "page_directory", lambda _, shm=shm: shm)
            monitor = SimpleNamespace(node=rank // 3, nodes=nodes, woken=False)
            reader = requests.RequestReader(str(run_dir), rank, requests.TICK)
            ranks.append((reader, SimpleNamespace(monitor=monitor, wake_nodes=wake_nodes)))

        def tick(ranks=ranks):
            now[0] += requests.TICK
            return [reader.read(watch) for reader, watch in ranks]

        polls.clear()
        for _ in range(4):
            before = len(polls)
            assert not any(any(tick()) for _ in range(4))
            assert len(polls) - before == 4 + 1  # in a second: the first node, and one other
        outcome.ask(run_dir, outcome.REQUEUE, "warned")
        assert {request.verdict for request in tick()} == {outcome.REQUEUE}


def test_the_forwarder_takes_the_ranks_gpu(tmp_path, monkeypatch):
    bound = threading.Event()
    monkeypatch.setattr("mpitrain.utils.gpu_threads.bind", bound.set)
    monkeypatch.setattr(signals.polling, "active", False)
    forwarder = signals.Forwarder(str(tmp_path), 1)
    forwarder.start()
    is_bound = bound.wait(10)
    forwarder.close()
    assert is_bound
