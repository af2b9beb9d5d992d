"""A signal reaches its handler between collectives, however late the forwarding thread runs."""

import signal
import threading
import time
from collections import deque

from mpitrain.executors.engine.seat import Seat
from mpitrain.runtime.preemption import signals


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
