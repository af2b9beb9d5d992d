"""Text files that users give us, as editors, Windows and spreadsheets save them.

All are read here, so that a byte-order mark, UTF-16 or another system's line ends change nothing.
What a file does not say is not guessed: the letters of an older encoding come as lone surrogates,
which do no harm in a comment; where they matter, they are refused.
"""

import codecs
import re
from pathlib import Path
from typing import NoReturn

from mpitrain.errors import UsageError

# UTF-32's mark begins with that of UTF-16
MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
LOOK = 4096  # bytes in which an encoding without a mark is looked for
_UNKNOWN = re.compile("[\udc80-\udcff]")


def read(path: str | Path) -> str:
    """Return the text of a file. Raises OSError, and UsageError for a file that is no text."""
    text = decode(Path(path).read_bytes())
    if text is None:
        raise UsageError(
            f"{str(path)!r} is no text: it holds bytes 0; give a text file, saved as UTF-8"
        )
    return text


def decode(data: bytes) -> str | None:
    """Return `data` as text with lines that end in "\\n", None if it is no text. Pure."""
    mark, encoding = next((pair for pair in MARKS if data.startswith(pair[0])), (b"", ""))
    encoding = encoding or _unmarked(data[:LOOK])
    if not encoding:
        return None
    text = data[len(mark) :].decode(
        encoding, "surrogateescape" if encoding == "utf-8" else "replace"
    )
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _unmarked(start: bytes) -> str:
    """Return the encoding of a file without a mark, '' if it is no text."""
    zeros = [start[place::4].count(0) / max(len(start[place::4]), 1) for place in range(4)]
    if not any(zeros):
        return "utf-8"
    few, many = 0.3, 0.7  # of the characters of a text, most are below 256: their other bytes are 0
    for encoding, zero in (
        ("utf-16-le", (0, 1, 0, 1)),
        ("utf-16-be", (1, 0, 1, 0)),
        ("utf-32-le", (0, 1, 1, 1)),
        ("utf-32-be", (1, 1, 1, 0)),
    ):
        if all(part > many if full else part < few for part, full in zip(zeros, zero, strict=True)):
            return encoding
    return ""


def plain(text: str) -> str:
    """Return `text` with a question mark for each letter whose encoding is not known."""
    return _UNKNOWN.sub("?", text)


def refuse(line: str, where: str) -> NoReturn:
    """Raise the UsageError for a line in which such a letter matters."""
    raise UsageError(
        f"{where}: {plain(line.strip())!r} has a letter in an older encoding than "
        "UTF-8, where it may be one of several; save the file as UTF-8"
    )
