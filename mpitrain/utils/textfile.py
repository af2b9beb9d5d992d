"""Reads users' text files, whatever their byte-order mark, Unicode encoding and line endings.

Legacy encodings are not guessed. Their bytes become lone surrogates, which are harmless in a
comment; where they matter, the caller refuses them. Size and depth are limited, so that a wrong
file is refused before it takes all memory or time.
"""

import codecs
import os
import re
import select
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from mpitrain.errors import UsageError

# In this order, because the mark of UTF-32 begins with that of UTF-16.
MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
LOOK = 4096  # bytes examined to detect an encoding without a mark
_BY_ZEROS = {"x0x0": "utf-16-le", "0x0x": "utf-16-be", "x000": "utf-32-le", "000x": "utf-32-be"}
_UNKNOWN = re.compile("[\udc80-\udcff]")
MAX_BYTES = 16 << 20
MAX_DEPTH = 16
MAX_DIGITS = 100
MAX_MESSAGE = 600  # characters of a line in an error message
PIPE_SECONDS = 30  # for the next bytes from a pipe, such as <(scontrol show hostnames)
TOO_DEEP = f"values are nested more than {MAX_DEPTH} deep"
TOO_LONG = f"a number has more than {MAX_DIGITS} digits"


class BeyondLimit(ValueError):
    """A document is nested too deeply, or has too long a number."""


def read(path: str | Path, max_bytes: int = MAX_BYTES) -> str:
    """Return the text of a file. Raises OSError, and UsageError for a binary or long file."""
    text = decode(_read_bytes(str(path), max_bytes))
    if text is None:
        raise UsageError(f"{str(path)!r} is not a text file: it has NUL bytes; save it as UTF-8")
    return text


def _read_bytes(path: str, max_bytes: int) -> bytes:
    data = bytearray()
    ready = select.poll()
    with open(path, "rb", 0, opener=lambda *args: os.open(path, args[1] | os.O_NONBLOCK)) as file:
        ready.register(file, select.POLLIN)
        while ready.poll(1000 * PIPE_SECONDS):  # first: a FIFO reads as empty until it has a writer
            if (chunk := file.read(1 << 16)) == b"":
                return bytes(data)
            data += chunk or b""
            if len(data) > max_bytes:
                raise UsageError(
                    f"{path!r} is longer than the limit of {max_bytes >> 20} MiB; check that it "
                    "is the right file, or shorten it"
                )
    raise UsageError(f"{path!r} has sent nothing for {PIPE_SECONDS} s; give a file")


def parse(loads: Callable[[str], Any], text: str) -> Any:
    """Return the JSON or TOML document `loads(text)`. Raises BeyondLimit, or the parser's error."""
    try:
        document = loads(text)
    except RecursionError:
        raise BeyondLimit(TOO_DEEP) from None
    except ValueError as error:
        if type(error) is ValueError:  # from int(); errors of syntax have classes of their own
            raise BeyondLimit(TOO_LONG) from None
        raise
    _check_limits(document, MAX_DEPTH)
    return document


def _check_limits(value: Any, depth: int) -> None:
    if isinstance(value, (dict, list)):
        if not depth:
            raise BeyondLimit(TOO_DEEP)
        for member in value.values() if isinstance(value, dict) else value:
            _check_limits(member, depth - 1)
    elif isinstance(value, int) and abs(value) >= 10**MAX_DIGITS:
        raise BeyondLimit(TOO_LONG)


def shorten(message: str) -> str:
    """Drop the middle of each long line: the place and the remedy are at its ends."""
    half = MAX_MESSAGE // 2
    return "\n".join(
        f"{line[:half]} ... {line[-half:]}" if len(line) > MAX_MESSAGE else line
        for line in message.split("\n")
    )


def decode(data: bytes) -> str | None:
    """Return `data` as text with "\\n" line endings, or None if it is binary."""
    encoding = encoding_of(data)
    if not encoding:
        return None
    errors = "surrogateescape" if encoding == "utf-8" else "replace"
    text = data.decode(encoding, errors).removeprefix("\ufeff")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def encoding_of(data: bytes) -> str:
    """Return the Unicode encoding that the start of a file suggests, or '' if it is binary."""
    for mark, encoding in MARKS:
        if data.startswith(mark):
            return encoding
    columns = [data[offset:LOOK:4] for offset in range(4)]
    zeros = [column.count(0) / max(len(column), 1) for column in columns]
    if not any(zeros):
        return "utf-8"
    # Most characters of a text are below 256, so their other bytes are 0.
    pattern = "".join("0" if share > 0.7 else "x" if share < 0.3 else "?" for share in zeros)
    return _BY_ZEROS.get(pattern, "")


def plain(text: str) -> str:
    """Return `text` with a question mark for each undecodable byte."""
    return _UNKNOWN.sub("?", text)


def refuse(line: str, where: str) -> NoReturn:
    """Raise the UsageError for a line in which an undecodable byte matters."""
    raise UsageError(f"{where}: {plain(line.strip())!r} is not valid UTF-8; save the file as UTF-8")
