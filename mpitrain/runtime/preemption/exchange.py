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


class StopExchange:
    """Reduces the flags of the ranks of `comm`. Creating it is collective.

    Attributes:
        is_save_due: Whether the ranks have agreed on a save. Its reader resets it.
    """

    def __init__(self, comm: Comm, run_dir: str) -> None:
        self.is_save_due = False
        self._comm = comm
        self._files = RequestFiles(run_dir)
        self._flags = numpy.zeros(3, numpy.int64)  # stop, whether calls are far apart, and save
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
        if self._channel is None:
            self.is_save_due |= save
            return stop
        if self._work is not None and self._wait(self._work):
            return True
        self._flags[:] = stop, since_last_call > SLOW_SECONDS, save
        self._work = self._channel.all_reduce(self._operand, "max", what="should_stop()")
        return self._waits_at_once and self._wait(self._work)

    def close(self) -> None:
        """Complete the last all-reduce, and give the channel back. Collective."""
        if self._work is not None:
            self._wait(self._work)
        if self._channel is not None:
            self._comm.retire(self._channel, lambda: None)

    def _wait(self, work: Work) -> bool:
        self._work = None
        work.wait()
        stop, is_slow, save = map(bool, self._flags)
        self._waits_at_once = is_slow or stop  # once True, no later call may answer False
        self.is_save_due |= save
        return stop
