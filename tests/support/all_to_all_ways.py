"""Makes the ranks of one node do an all-to-all as they would between nodes."""

from contextlib import contextmanager
from unittest import mock

WAYS = "slots", "messages", "library"
MODULE = "mpitrain.executors.engine.all_to_all"


@contextmanager
def all_to_all_by(way, comm):
    """Use one of WAYS. Without the native part, "slots" is "messages"."""
    if way == "slots":
        yield
        return
    with (
        mock.patch(f"{MODULE}.uses_slots", return_value=False),
        mock.patch(f"{MODULE}.beats_library", return_value=way == "messages"),
        mock.patch.dict(comm.caller._calls, clear=True),
        mock.patch.dict(comm.caller._like, clear=True),
    ):
        yield
