"""Read a TOML file as people save it. What it may hold: see `plan`."""

import contextlib
import importlib
import re
from pathlib import Path
from typing import Any

from mpitrain import config
from mpitrain.cli.submit.render import REMEDY
from mpitrain.errors import UsageError
from mpitrain.utils import resources, textfile

EXAMPLE = "jobs/train_text.toml"
# what word processors, chats and web pages write instead of what was typed
TYPESET = {
    "\u201c": "straight quotes",
    "\u201d": "straight quotes",
    "\u201e": "straight quotes",
    "\u2018": "straight quotes",
    "\u2019": "straight quotes",
    "\u00a0": "plain spaces",
    "\u2013": "a plain minus",
    "\u2014": "a plain minus",
}


def _parser() -> Any:
    for name in ("tomllib", "tomli"):  # Python 3.10 has the second, if somebody installed it
        with contextlib.suppress(ImportError):
            return importlib.import_module(name)
    raise UsageError(f"Python 3.10 reads no TOML by itself: {REMEDY}")


def read(path: str | Path) -> dict[str, Any]:
    """Return the table in the file; raises UsageError naming the line and what is wrong with it."""
    tomllib = _parser()
    try:
        text = textfile.read(resources.find(str(path)) or path)
    except FileNotFoundError:
        there = sorted(map(str, Path(path).parent.glob("*.toml")))
        raise UsageError(
            f"{str(path)!r}: there is no such file; " + config.nearest(path, [*there, EXAMPLE])
        ) from None
    except OSError as error:
        raise UsageError(
            f"{str(path)!r}: {error.strerror}; give a TOML file as {EXAMPLE}"
        ) from None
    lines = text.split("\n")
    try:
        table: dict[str, Any] = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        number = re.search(r"at line (\d+)", str(error))
        line = lines[int(number[1]) - 1].strip() if number else ""
        if number and textfile.plain(line) != line:
            textfile.refuse(line, f"{path}, line {number[1]}")
        remedy = next((f"; write {plain}" for mark, plain in TYPESET.items() if mark in line), "")
        raise UsageError(f"{path}: {error}{f': {line!r}' if line else ''}{remedy}") from None
    if tomllib.loads(textfile.plain(text)) != table:  # letters of an older encoding, in a value
        for place, line in enumerate(lines, 1):
            if textfile.plain(line) != line and not line.lstrip().startswith("#"):
                textfile.refuse(line, f"{path}, line {place}")
    return table
