"""Devices without hardware that do one thing wrong: so that tests show that it would be found.

A test sees a mistake only where the host is sooner than the device. So what the mistake leaves
unawaited is held until the host has gone on, however slow the machine is.
"""

import threading

from fake_device import FakeDevice
from fake_streams import ended


class NoProducer(FakeDevice):
    """A mistake: nothing waits for what the current stream was given before the call."""

    def record(self):
        return ended()


class Undetected(FakeDevice):
    """Its detector would end the engine: the result has to show what is wrong."""

    def _note(self, stream, tensors, writes):
        pass


class UndetectedNoProducer(Undetected, NoProducer):
    """That mistake, where the result has to show it: what comes `later` comes after the call."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._called = threading.Event()

    def later(self, x, value):
        self.current.put(self._called.wait, late=False)
        super().later(x, value)

    def order(self, event):
        self._called.set()
        super().order(event)


class Held(Undetected):
    """A device whose folds are not carried out before it is closed."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._closes = threading.Event()
        self._fold.put(self._closes.wait, late=False)

    def close(self):
        self._closes.set()
        super().close()
