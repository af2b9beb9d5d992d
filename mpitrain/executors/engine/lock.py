"""The engine's lock, which an exception from a signal handler does not leave held."""

from _thread import RLock


class Lock(RLock):  # type: ignore[misc]
    """A lock that knows its owner. No thread takes it twice.

    Python 3.14 runs signal handlers after an `__enter__` written in C, before the `with` block can
    release the lock (CPython issue 148874). It runs none after one written in Python.
    """

    __slots__ = ()

    def __enter__(self) -> bool:  # type: ignore[override]
        try:
            return self.acquire()
        except BaseException:
            if self._is_owned():  # type: ignore[attr-defined]
                self.release()
            raise
