"""Carries a program's arguments past mpiexec and srun, which take some of them for their own.

All launchers start another program at ":". Open MPI also acts on --mca, and respells --map-by.
"""

import os
import re
from collections.abc import Sequence
from urllib.parse import quote, unquote_to_bytes

FLAG = "--percent-encoded"  # of `mpitrain.start`: all words after it are encoded
_AT_RISK = re.compile(r"\A:?\Z|[\x00-\x1f]|\A--?(\w*mca|(map|rank)-by|bind-to|runtime-options)\b")


def at_risk(words: Sequence[str]) -> bool:
    """Return whether a launcher may change one of `words`."""
    return any(map(_AT_RISK.search, words))


def protect(words: Sequence[str]) -> list[str]:
    """Return the arguments of `mpitrain.start` for `words`, encoded only if that is needed."""
    if not at_risk(words):
        return list(words)
    return [FLAG, *("=" + quote(os.fsencode(word)) for word in words)]


def restore(words: Sequence[str]) -> list[str]:
    """Undo `protect`."""
    if not words or words[0] != FLAG:
        return list(words)
    return [os.fsdecode(unquote_to_bytes(os.fsencode(word[1:]))) for word in words[1:]]
