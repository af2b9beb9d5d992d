"""Gates: places in a stream where it waits for the host, so that the host need not wait for MPI.

    current stream   ... producer |                  gate | copy | gate | copy | consumer ...
    inward stream                 `--> copy, copy         ^             ^
    engine's thread                          transfer ----'   transfer -'

A gate is a host function of the driver (cuLaunchHostFunc): ours, in C, returns when it is open.
CUDA lets such a function wait for nothing that needs the device, but for what comes before it in
order, and may let those of several streams take turns. So:

- The copies in come before the gate: what it waits for is with the host alone.
- While a gate is shut the engine's thread asks nothing of the device, nor does anybody with its
  lock: whoever frees memory may hold the driver until all streams have ended. That a copy in has
  ended is told by a word in host memory; copies out are put off, and begun by who waits for them.
  Nor may the garbage collector free events or memory of the program's there: it rests meanwhile.
- Only one stream at a time has shut gates. In another the host waits.
- A call of the program that waits for room in such a stream must not hold Python's lock, which the
  engine's thread needs to open the gate. That is torch's to see to; the trial makes such calls.

Where a transfer fails the gates open all the same, and the next call raises the cause. Only where
its trial has passed. Never run on a GPU. cuStreamWaitValue32 would spare the host function,
but CUDA does not see the order that it makes, and its manual warns of deadlocks.
Source: CUDA Driver API, cuLaunchHostFunc and cuStreamWriteValue32.
"""

import gc
import itertools
from typing import NamedTuple

WORDS = 1 << 16  # in turns, for copies in and for gates; far more than can be under way
MOST = 256       # shut gates: what runs ahead of the device holds events and tensors


class Arrival(NamedTuple):
    """The end of a copy in: an event for streams, and the number of a word for the host."""

    event: object
    word: int


class _Collector:
    """Python's garbage collector, which rests while a gate of any device is shut.

    Called with the engine's lock.
    """

    def __init__(self):
        self._shut = 0
        self._works = False  # when no gate is shut

    def rest(self):
        if not self._shut:
            self._works = gc.isenabled()
            gc.disable()
        self._shut += 1

    def go_on(self):
        self._shut -= 1
        if self._works and not self._shut:
            gc.enable()


_collector = _Collector()


def gates_of(device, library):
    """Return the Gates of a Device, made at the first use. library: the native part."""
    if not hasattr(device, "gates"):
        device.gates = Gates(device, library)
    return device.gates


class Gates:
    """Stands for `device` where a Crossing copies, and lets streams wait for the host."""

    def __init__(self, device, library):
        self._device = device
        self._library = library
        self._words = device.words(WORDS)
        self._seen = self._words.numpy()
        self._numbers = itertools.count()
        self._shut = []       # words of gates
        self._stream = None   # where they are
        self._kept = []       # what has ended, and holds memory: see `keeps`

    def __getattr__(self, name):
        return getattr(self._device, name)  # all else is the device's

    def host(self, flat):
        """Return host memory, and let go of what was kept."""
        self._kept.clear()
        return self._device.host(flat)

    def keeps(self, ended):
        """Hold on to an operation: to free its memory takes calls of the driver."""
        self._kept.append(ended)
        return True

    def copy_in(self, flat, host, copies, after):
        """Begin `copies` as the device does, and let it tell the host of their end."""
        event = self._device.copy_in(flat, host, copies, after)
        word = self._word()
        self._device.signal(self._address(word))
        return Arrival(event, word)

    def ended(self, event):
        """Say whether `event` has ended; of an Arrival, without a call of the driver."""
        if type(event) is Arrival:
            return bool(self._seen[event.word]  # the call is for its ordering, and frees the GIL
                        and self._library.mt_is_set(self._address(event.word)))
        return self._device.ended(event)

    def at_hand(self):
        """Whether the engine's thread may ask the device."""
        self._shut = [word for word in self._shut if not self._seen[word]]
        return not self._shut

    def may_shut(self):
        """Whether the current stream may have gates."""
        return self.at_hand() or (self._stream == self._device.stream()
                                  and len(self._shut) < MOST)

    def shut(self):
        """Return the number of a new gate, for the current stream. Asks nothing of the driver."""
        word = self._word()
        self._stream = self._device.stream()
        self._shut.append(word)
        _collector.rest()
        return word

    def enqueue(self, word, arrival):
        """Let the current stream come to that gate, behind a copy in."""
        self._device.order(arrival.event)
        self._device.call(self._library.mt_gate, self._address(word))

    def open(self, word):
        """Open the gate of that number, once."""
        self._library.mt_gate_open(self._address(word))
        _collector.go_on()

    def _word(self):
        word = next(self._numbers) % WORDS
        self._seen[word] = 0
        return word

    def _address(self, word):
        return self._words.data_ptr() + 4 * word
