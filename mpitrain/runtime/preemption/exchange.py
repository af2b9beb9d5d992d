"""The all-reduce by which `should_stop` lets the ranks agree to stop or to save.

It has a channel of its own, because the control all-reduce of an optimizer may be in flight, may
run only once in a round of local steps, or may not exist. A call starts an all-reduce and reads
that of the call before, so a rank waits only for ranks that are a whole call behind.
"""

import sys

import numpy

from mpitrain.utils.protocols import Channel, Comm, Work
from mpitrain.utils.request_files import RequestFiles

# Calls that are further apart wait for their own all-reduce. Answering a call later would use up
# the 30 s that follow a SIGTERM.
SLOW_SECONDS = 10.0
LONGEST = 1e6  # seconds between two calls; the first has none before it


class StopExchange:
    """Reduces the flags of the ranks of `comm`. Creating it is collective.

    Attributes:
        asks_to_save: Set it on any rank, and the next all-reduce sets `is_save_due` on all.
        asks_to_check: The same for `is_check_due`.
        is_save_due: Whether the ranks have agreed on a save. Its reader resets it.
        is_check_due: Whether they have agreed to look for a divergence. Likewise.
        call_seconds: The longest time that a rank has taken between two recent calls of `agree`.
    """

    def __init__(self, comm: Comm, run_dir: str) -> None:
        self.asks_to_save = self.asks_to_check = False
        self.is_save_due = self.is_check_due = False
        self.call_seconds = LONGEST
        self._comm = comm
        self._files = RequestFiles(run_dir)
        self._flags = numpy.zeros(4, numpy.int64)  # stop, `call_seconds` in ms, save and check
        torch = sys.modules.get("torch")  # a Communicator works without it
        self._operand = torch.from_numpy(self._flags) if torch else self._flags
        self._work: Work | None = None
        self._waits_at_once = True
        self._channel: Channel | None = None
        if comm.size > 1:
            self._channel = comm.lane("stop")
            comm.control.apart(self._channel.lane)  # ranks in local steps differ in their calls

    def agree(self, since_last_call: float, hold_back: bool) -> bool:
        """Return whether any rank has asked for a stop. Collective.

        With `hold_back`, this rank keeps its own request for a later call.
        """
        control = self._comm.control
        is_stop_requested, save = self._files.poll()
        if is_stop_requested:
            control.stop = True
        stop = bool(control.stop) and not hold_back
        milliseconds = int(1000 * min(since_last_call, LONGEST))
        flags = stop, milliseconds, save or self.asks_to_save, self.asks_to_check
        self.asks_to_save = self.asks_to_check = False
        if self._channel is None:
            return self._read(*flags)
        if self.complete():
            return True
        self._flags[:] = flags
        self._work = self._channel.all_reduce(self._operand, "max", what="should_stop()")
        return self._waits_at_once and self.complete()

    def complete(self) -> bool:
        """Wait for the all-reduce in flight, if any; return whether it has brought a stop."""
        work, self._work = self._work, None
        if work is None:
            return False
        work.wait()
        return self._read(*self._flags.tolist())

    def close(self) -> None:
        """Complete the last all-reduce, and give the channel back. Collective."""
        self.complete()
        if self._channel is not None:
            self._comm.retire(self._channel, lambda: None)

    def _read(self, stop: int, milliseconds: int, save: int, check: int) -> bool:
        self.call_seconds = milliseconds / 1000
        # Once True, no later call may answer False.
        self._waits_at_once = self.call_seconds > SLOW_SECONDS or bool(stop)
        self.is_save_due |= bool(save)
        self.is_check_due |= bool(check)
        return bool(stop)
