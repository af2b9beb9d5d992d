"""Tells whether a start is an automatic restart of the program that has finished a run.

The file `_restart.json` beside a finished run holds {"requeued": true} if a later stage has stopped
for a requeue, and otherwise the restart counts and the command line of that program.
"""

import json
import os
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from mpitrain.checkpoint.setting_values import command_line
from mpitrain.runtime import launch
from mpitrain.utils import filesystem

RESTART = "_restart.json"  # Trainer does not upload a file of this name
_results: Counter[str] = Counter()  # calls of `train` or `fit` that have returned, by directory


def note_result(directory: Any, writes: bool = True) -> None:
    """Record that the run in `directory` has returned its result. One rank `writes`."""
    directory = os.path.realpath(directory)
    _results[directory] += 1
    if writes:
        counts = launch.restart_counts()
        _write_restart(directory, counts and {"counts": counts, "command": command_line()})


def note_requeue(writes: bool) -> None:
    """Record in each run that this program has finished that it exits to be started again."""
    for directory in _results if writes else ():
        _write_restart(directory, {"requeued": True})
    _results.clear()


def _write_restart(directory: str, content: Mapping[str, Any]) -> None:
    if launch.is_measuring():
        return
    path = Path(directory, RESTART)
    with suppress(OSError):  # without the file, a restart is judged like any other start
        path.unlink(missing_ok=True)
        if content and _results[directory] == 1:  # else the first call would get the last's result
            filesystem.replace_file(path, json.dumps(content).encode())


def is_restart(directory: Any) -> bool:
    """Return whether this is an automatic restart of the program that finished the run there."""
    path = Path(directory, RESTART)
    try:
        filesystem.revalidate(path)
        old = json.loads(filesystem.read_file(path))
    except OSError, ValueError:
        return False
    if old.get("command") != command_line():
        return bool(old.get("requeued"))
    return launch.is_restart_of(old["counts"])


def count_results(directory: Any) -> int:
    """Return how many runs in `directory` this process has finished."""
    return _results[os.path.realpath(directory)]
