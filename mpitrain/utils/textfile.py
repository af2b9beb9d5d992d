"""Reads users' text files, whatever their byte-order mark, Unicode encoding and line endings.

Legacy encodings are not guessed. Their bytes become lone surrogates, which are harmless in a
comment; where they matter, the caller refuses them.
"""

import codecs
import re
from pathlib import Path
from typing import NoReturn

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


def read(path: str | Path) -> str:
    """Return the text of a file. Raises OSError, and UsageError for a binary file."""
    text = decode(Path(path).read_bytes())
    if text is None:
        raise UsageError(f"{str(path)!r} is not a text file: it has NUL bytes; save it as UTF-8")
    return text


def decode(data: bytes) -> str | None:
    """Return `data` as text with "\\n" line endings, or None if it is binary."""
    mark, encoding = next((pair for pair in MARKS if data.startswith(pair[0])), (b"", ""))
    encoding = encoding or _detect_encoding(data[:LOOK])
    if not encoding:
        return None
    errors = "surrogateescape" if encoding == "utf-8" else "replace"
    return data[len(mark) :].decode(encoding, errors).replace("\r\n", "\n").replace("\r", "\n")


def _detect_encoding(start: bytes) -> str:
    """Return the encoding of a file without a mark, or '' if it is binary."""
    columns = [start[offset::4] for offset in range(4)]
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
