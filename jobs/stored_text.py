"""Finds the text of a run that an earlier release began, by the digest in its checkpoints.

Those releases read --data in other ways, and guessed encodings. Their results must stay as they are
here. A guess does no harm, because a text counts only if it has the run's digest.
"""

import codecs
import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from corpus import Corpus, Notes, list_files, read_text, why_unreadable
from mpitrain.errors import UsageError
from mpitrain.utils import training_text
from text import digest

CONTROLS = bytes([*range(7), *range(14, 26), *range(28, 32), 127])  # no text has many of these
MARKS = {  # in this order, because the mark of UTF-32 begins with that of UTF-16
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
BY_ZEROS = {"x0x0": "utf-16-le", "0x0x": "utf-16-be", "x000": "utf-32-le", "000x": "utf-32-be"}


def find_text(path: str, encoding: str, wanted: object) -> Corpus | None:
    """Return the text with the digest `wanted` that any release makes of `path`, or None."""
    training_text.check_encoding(encoding)
    with contextlib.suppress(UsageError):
        corpus = read_text(path, encoding)
        if digest(corpus.text) == wanted:
            return corpus
    for text in _readings(path, encoding):
        if text and digest(text) == wanted:
            return Corpus(text, f"{path}: read as at the start of this run")
    return None


def _readings(path: str, encoding: str) -> Iterator[bytes]:
    """Yield the text as each earlier release read it, the latest first."""
    files = list_files(path, Notes()) if os.path.isdir(path) else [path]
    contents = {file: _decode(_read(file), encoding) for file in files}
    yield _join([_select_text(content, file) for file, content in contents.items()])
    yield _join(list(contents.values()))  # release 897b5fa kept the syntax of JSON Lines
    yield _all_bytes(path)


def _read(file: str | Path) -> bytes:
    return b"" if why_unreadable(str(file)) else Path(file).read_bytes()


def _join(texts: list[str]) -> bytes:
    return "\n".join(filter(None, texts)).encode(errors="surrogateescape")


def _select_text(content: str, file: str) -> str:
    with contextlib.suppress(UsageError):
        return training_text.select_text(content, file)[0]
    return ""


def _all_bytes(path: str) -> bytes:
    """Return every byte of a file, or of all files below a folder, linked folders aside."""
    files = [Path(path)]
    if Path(path).is_dir():
        files = sorted(Path(folder, name) for folder, _, names in os.walk(path) for name in names)
    return b"\n".join(file.read_bytes() for file in files if not why_unreadable(str(file)))


def _decode(data: bytes, encoding: str) -> str:
    """Return the text of a file, or '' if it was taken for binary."""
    if not _guess_encoding(data) and data.count(0) <= len(data) // 100:
        data = data.replace(b"\0", b"")
    if not (guess := _guess_encoding(data)):
        return ""
    text = data.decode(guess, "surrogateescape" if guess == "utf-8" else "replace")
    text = _unify_newlines(text.removeprefix("\ufeff"))
    utf8 = text.encode(errors="surrogateescape")
    if len(utf8) - len(utf8.translate(None, CONTROLS)) > len(utf8) // 100:
        return ""
    if encoding and utf8 != text.encode(errors="ignore"):
        return _unify_newlines(data.decode(encoding, "replace"))
    return text


def _unify_newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _guess_encoding(data: bytes) -> str:
    for mark, encoding in MARKS.items():
        if data.startswith(mark):
            return encoding
    columns = [data[offset:4096:4] for offset in range(4)]
    zeros = [column.count(0) / max(len(column), 1) for column in columns]
    if not any(zeros):
        return "utf-8"
    pattern = "".join("0" if share > 0.7 else "x" if share < 0.3 else "?" for share in zeros)
    return BY_ZEROS.get(pattern, "")
