"""`mt.should_stop` and `mt.should_save`: they find the ranks, and ask their `Ending`."""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

from mpitrain.comm import ranks
from mpitrain.comm.alone import Alone
from mpitrain.runtime.preemption.ending import Ending
from mpitrain.utils.protocols import Comm

# By what `ranks.resolve` returns. `Alone` stands for None, which cannot be referenced weakly.
_comms: WeakKeyDictionary[Any, Comm] = WeakKeyDictionary()


def should_stop(comm: Any = None) -> bool:
    """Return whether the program should save a checkpoint and exit. Collective.

    It turns True on all ranks in the same call, and stays True, once any rank has got SIGTERM,
    SIGUSR1, SIGUSR2 or a first Ctrl-C, `mpitrain jobs stop` has run, or the job's time limit is
    near. If the program then exits with 0, a batch script requeues it after a time limit or a
    warning, and ends after any other request.

    The first call replaces the handlers of these signals. A second signal of a kind reaches the
    previous handler, except where one request can arrive twice: in a batch job, and for SIGTERM
    under torchrun.

    Each call starts a 32-byte all-reduce and reads that of the call before, so a request shows one
    call late, and a rank waits only for ranks that are a whole call behind. While calls are more
    than 10 s apart, they are not late. In an interactive session of one process, only one call
    returns True.

    Args:
        comm: A Communicator, a torch process group of any backend, or "self". Default: the ranks
            of `mpitrain.init`, else the default process group, else this process alone.

    Raises:
        UsageError: If `comm` is none of these, or one of several ranks has initialized no group.

    Example:
        for step in range(first, steps):
            train_step()
            if mt.should_stop():
                save(step + 1)
                break
    """
    return Ending.of(_find_comm(comm)).should_stop()


def should_save(comm: Any = None) -> bool:
    """Return whether `mpitrain jobs save-now` has asked the program to save and continue.

    Call it on all ranks, in a loop that calls `should_stop`. The request comes with the all-reduce
    of that call, so this one does not communicate. It returns True once for each request.

    Args:
        comm: As given to `should_stop`.

    Example:
        stop = mt.should_stop()
        if stop or mt.should_save() or step % 1000 == 0:
            checkpoints.save(step, model=model, optimizer=optimizer)
    """
    found = _comms.get(ranks.resolve(comm) or Alone)
    return found is not None and bool(found.control.ending.should_save())


def begin_training(comm: Any = None, earlier: Ending | None = None) -> Ending:
    """Return the `Ending` for an adapter's training run; see `Ending.begin_training`. Collective.

    `comm` is as for `should_stop`.
    """
    return Ending.begin_training(_find_comm(comm), earlier)


def _find_comm(comm: Any) -> Comm:
    """Return the same object in every call with these ranks. The first is collective."""
    key = ranks.resolve(comm) or Alone
    found = _comms.get(key)
    if found is None:
        found = ranks.find(comm, if_alone="should_stop may stop each rank at another step")
        _comms[key] = found
    return found
