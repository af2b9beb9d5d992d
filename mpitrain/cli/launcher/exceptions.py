"""Recognizes an exception that comes again after a restart, which is a bug in the program."""

import re

from mpitrain.runtime.cause import is_program_fault
from mpitrain.runtime.records import Failure

_FRAME = re.compile(r'^  File ".*", line \d+', re.MULTILINE)
_ADDRESS = re.compile(r"0x[0-9a-f]{6,}")  # differs between processes


class Exceptions:
    """The exceptions that have ended the attempts of a launch."""

    def __init__(self) -> None:
        self._seen: set[tuple[object, ...]] = set()

    def add(self, failure: Failure | None) -> str:
        """Note what has ended an attempt; return why that is a bug, or '' if it may not be one.

        `failure` is None if a rank was killed or lost.
        """
        if failure is None or not _is_of_program(failure):
            # Without steps, only consecutive exceptions suggest that the run makes no progress.
            self._seen = {key for key in self._seen if key[0] is not None}
            return ""
        place = tuple(_FRAME.findall(failure.trace)[-1:])
        key = (failure.step, failure.kind, _ADDRESS.sub("", failure.message), place)
        if key not in self._seen:
            self._seen = {seen for seen in self._seen if seen[0] is not None} | {key}
            return ""
        what = failure.kind or "exit"
        if failure.step is None:
            return (
                f"the same {what} twice in a row is a bug in the program; if the steps differ, "
                "tell the launcher with mt.note_step(step)"
            )
        return f"the same {what} twice after step {failure.step} is a bug in the program"


def _is_of_program(failure: Failure) -> bool:
    if not is_program_fault(failure):
        return False
    is_bare_exit = not failure.kind and failure.message == f"exit code {failure.code}"
    return failure.step is not None or not is_bare_exit
