"""Read a TOML file in any common encoding. `plan` defines its keys."""

import contextlib
import importlib
import re
from functools import partial
from pathlib import Path
from typing import Any

from mpitrain import config
from mpitrain.cli.submit.render import REMEDY
from mpitrain.errors import UsageError
from mpitrain.utils import resources, textfile

EXAMPLE = "jobs/train_text.toml"
MAX_BYTES = 1 << 20
# typographic characters that word processors substitute, and their remedies
TYPESET = dict.fromkeys("\u201c\u201d\u201e\u2018\u2019", "straight quotes")
TYPESET |= {"\u00a0": "plain spaces", "\u2013": "a plain minus", "\u2014": "a plain minus"}
_KEY = r"""(?:[\w-]+|"(?:[^"\\\n]|\\.)*"|'[^'\n]*')"""
_LONG_KEY = re.compile(rf"(?:\.[ \t]*{_KEY}[ \t]*){{64}}")  # takes the parser quadratic time


class _Float(float):
    """Prints its decimals as typed, so that the argument 3.10 does not become 3.1."""

    def __init__(self, text: str) -> None:
        # C reads 1_000.5 as 1, and PyYAML reads 5e-4 as a string.
        self._text = repr(self) if "e" in text.lower() else text.replace("_", "")

    def __str__(self) -> str:
        return self._text


def _parser() -> Any:
    for name in ("tomllib", "tomli"):  # Python 3.10 has the second, if somebody installed it
        with contextlib.suppress(ImportError):
            return importlib.import_module(name)
    raise UsageError(f"Python 3.10 needs tomli to read TOML: {REMEDY}")


def read(path: str | Path) -> dict[str, Any]:
    """Return the table in the file; raises UsageError naming the line and what is wrong with it."""
    tomllib = _parser()
    try:
        text = textfile.read(resources.find(str(path)) or path, MAX_BYTES)
    except FileNotFoundError:
        others = sorted(map(str, Path(path).parent.glob("*.toml")))
        raise UsageError(
            f"{str(path)!r}: there is no such file; " + config.nearest(path, [*others, EXAMPLE])
        ) from None
    except OSError as error:
        raise UsageError(
            f"{str(path)!r}: {error.strerror}; give a TOML file as {EXAMPLE}"
        ) from None
    lines = text.split("\n")
    loads = partial(tomllib.loads, parse_float=_Float)
    try:
        if _LONG_KEY.search(text):
            raise textfile.BeyondLimit(textfile.TOO_DEEP)
        table: dict[str, Any] = textfile.parse(loads, text)
    except textfile.BeyondLimit as error:
        raise UsageError(f"{path}: {error}; give a configuration such as {EXAMPLE}") from None
    except tomllib.TOMLDecodeError as error:
        number = re.search(r"at line (\d+)", str(error))
        line = lines[int(number[1]) - 1].strip() if number else ""
        if number and textfile.plain(line) != line:
            textfile.refuse(line, f"{path}, line {number[1]}")
        remedy = next((f"; write {plain}" for mark, plain in TYPESET.items() if mark in line), "")
        raise UsageError(f"{path}: {error}{f': {line!r}' if line else ''}{remedy}") from None
    if repr(loads(textfile.plain(text))) != repr(table):  # letters of an older encoding in a value
        for index, line in enumerate(lines, 1):
            if textfile.plain(line) != line and not line.lstrip().startswith("#"):
                textfile.refuse(line, f"{path}, line {index}")
    return table
