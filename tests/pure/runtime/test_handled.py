"""A rank that waits in a handler says which exception has brought it there."""

import threading
from contextlib import suppress

from mpitrain.runtime import handled


def test_a_call_that_waits_in_a_handler_names_the_exception(monkeypatch):
    lines, is_told = [], threading.Event()
    monkeypatch.setattr(handled, "write_line", lambda line: (lines.append(line), is_told.set()))
    monkeypatch.setenv("MPITRAIN_WARN_AFTER", "0.01")
    with suppress(OSError):
        try:
            raise OSError("image 4711 is truncated")
        finally:
            assert handled.noting(is_told.wait)(30)
    (line,) = lines
    assert "rank 0" in line and "OSError: image 4711 is truncated" in line
