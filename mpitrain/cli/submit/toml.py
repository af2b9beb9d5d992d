"""Read a TOML file in any common encoding. `plan` defines its keys."""

import contextlib
import importlib
import re
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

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
    text = _read_text(path)
    loads = partial(tomllib.loads, parse_float=_Float)
    try:
        if _LONG_KEY.search(text):
            raise textfile.BeyondLimit(textfile.TOO_DEEP)
        table: dict[str, Any] = textfile.parse(loads, text)
    except textfile.BeyondLimit as error:
        raise UsageError(f"{path}: {error}; give a configuration such as {EXAMPLE}") from None
    except tomllib.TOMLDecodeError as error:
        _refuse_syntax(path, text, error)
    has_older_encoding_in_value = repr(loads(textfile.plain(text))) != repr(table)
    if has_older_encoding_in_value:
        _refuse_older_encoding(path, text)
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


def _refuse_syntax(path: str | Path, text: str, error: Exception) -> NoReturn:
    """Raise the parser's `error` as a UsageError, with the line and a remedy where known."""
    message = f"{path}: {error}"
    if position := re.search(r"at line (\d+)", str(error)):
        number = position[1]
        line = text.split("\n")[int(number) - 1].strip()
        if textfile.plain(line) != line:
            textfile.refuse(line, f"{path}, line {number}")
        if line:
            message += f": {line!r}"
        remedies = [remedy for mark, remedy in TYPESET.items() if mark in line]
        if remedies:
            message += f"; write {remedies[0]}"
    raise UsageError(message) from None


def _refuse_older_encoding(path: str | Path, text: str) -> None:
    """Raise UsageError for the first line, not a comment, with letters of an older encoding."""
    for number, line in enumerate(text.split("\n"), 1):
        is_comment = line.lstrip().startswith("#")
        if textfile.plain(line) != line and not is_comment:
            textfile.refuse(line, f"{path}, line {number}")
