"""Streams and events of a device without hardware: threads that are late, and vector clocks.

What runs on them, and what they protect: see `fake_device`.
"""

import queue
import threading
import time


class Event:
    """A point in a stream: `clock` says what has been done by then, {stream: number of calls}."""

    def __init__(self, clock):
        self.clock = clock
        self.done = threading.Event()


def ended():
    """Return an Event that has ended, whatever has been done."""
    event = Event({})
    event.done.set()
    return event


class Stream:
    """Carries out what it is given, in order, each call some of the `late` seconds later."""

    def __init__(self, name, chance, late):
        self.name, self.clock, self._chance, self._late = name, {}, chance, late
        self._calls = queue.SimpleQueue()
        self._last = None
        self._thread = threading.Thread(target=self._work, daemon=True)
        self._thread.start()

    def wait(self, event):
        """Let what comes later come after `event`."""
        join(self.clock, event.clock)
        self._calls.put((event.done.wait, False, None))

    def put(self, function, late=True):
        """Append a call; return its Event."""
        self.clock[self.name] = self.clock.get(self.name, 0) + 1
        self._last = Event(dict(self.clock))
        self._calls.put((function, late, self._last))
        return self._last

    def drain(self):
        """Return when all has been done; the host has seen it then."""
        self.put(lambda: None, late=False).done.wait()

    def close(self):
        """End the thread."""
        self._calls.put((None, False, None))
        self._thread.join()

    def _work(self):
        while True:
            function, late, event = self._calls.get()
            if function is None:
                return
            if late:
                time.sleep(self._chance.uniform(*self._late))
            function()
            if event is not None:
                event.done.set()


def join(clock, other):
    """Let `clock` know what `other` knows."""
    for name, number in other.items():
        clock[name] = max(clock.get(name, 0), number)
