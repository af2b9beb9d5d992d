"""Announce what keeps a rank from the others for long and is no fault: see Communicator.announce.

The first step, which may compile, tune and allocate, and later compilations by torch.compile.
Checkpoints announce themselves: see `checkpoint.agree`.
"""

import contextlib
import weakref

_told = weakref.WeakKeyDictionary()  # Communicator: what torch.compile calls for it
_first = weakref.WeakKeyDictionary()  # Communicator: the ExitStack of its announced first steps


class FirstStep:
    """Announced from here until an optimizer of the same Communicator has made a step.

    One that never steps, for its part of the model is frozen, must not excuse this rank for ever.
    """

    def __init__(self, comm):
        self._comm = comm
        self._first = True
        stack = _first.setdefault(comm, contextlib.ExitStack())
        stack.enter_context(comm.announce("the first step"))

    def end(self):
        """Retract it; from here on announce compilations, if anything was compiled. Cheap."""
        if self._first:
            self._first = False
            _first.pop(self._comm, contextlib.ExitStack()).close()
            announce_compilations(self._comm)


def announce_compilations(comm):
    """Announce on `comm` what torch.compile does from here on, if it is in use. Local."""
    from mpitrain.utils.torch_compat import compile_callbacks

    callbacks = compile_callbacks()
    if callbacks is None or _told.get(comm) in callbacks.start_callbacks:
        return  # torch._dynamo.reset() forgets it
    known, running = weakref.ref(comm), contextlib.ExitStack()

    def begin(_):
        if known() is not None:
            running.enter_context(known().announce("a compilation"))

    _told[comm] = begin
    callbacks.register_start_callback(begin)
    callbacks.register_end_callback(lambda _: running.close())
