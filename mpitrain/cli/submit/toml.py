"""Reads a TOML file. `plan` defines its keys."""

import re
import tomllib
from pathlib import Path
from typing import Any

from mpitrain import config
from mpitrain.errors import UsageError
from mpitrain.utils import resources, textfile

EXAMPLE = "jobs/train_text.toml"
MAX_BYTES = 1 << 20


class _Float(float):
    """Prints its decimals as typed, so that the argument 3.10 does not become 3.1."""

    def __init__(self, text: str) -> None:
        # C reads 1_000.5 as 1, and PyYAML reads 5e-4 as a string.
        self._text = repr(self) if "e" in text.lower() else text.replace("_", "")

    def __str__(self) -> str:
        return self._text


def read(path: str | Path) -> dict[str, Any]:
    """Return the table in the file; raises UsageError naming the line and what is wrong with it."""
    text = _read_text(path)
    try:
        table: dict[str, Any] = tomllib.loads(text, parse_float=_Float)
    except (ValueError, RecursionError) as error:
        line = _quote_line(text, error)
        raise UsageError(f"{path}: {error}{line}; write TOML as in {EXAMPLE}") from None
    return table


def _read_text(path: str | Path) -> str:
    try:
        return textfile.read(resources.find(str(path)) or path, MAX_BYTES)
    except FileNotFoundError:
        others = sorted(map(str, Path(path).parent.glob("*.toml")))
        raise UsageError(
            f"{str(path)!r}: there is no such file; " + config.nearest(path, [*others, EXAMPLE])
        ) from None
    except OSError as error:
        raise UsageError(
            f"{str(path)!r}: {error.strerror}; give a TOML file as {EXAMPLE}"
        ) from None


def _quote_line(text: str, error: Exception) -> str:
    """Return the line that `error` names, with escapes that reveal a word processor's quotes."""
    position = re.search(r"at line (\d+)", str(error))
    if not position:
        return ""
    line = text.split("\n")[int(position[1]) - 1]
    return f": {line.strip()!a}"
