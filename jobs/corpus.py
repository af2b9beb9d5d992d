"""Reads the file or folder of --data as one text, and reports which files were skipped.

A file that is named is read, whatever it holds. Of a folder, the text files below it are read, by
name: nothing hidden, no pictures or archives, and nothing twice, whichever links lead to it. Texts
come as UTF-8 with lines that end in "\\n", however they were saved. What an older encoding meant is
not guessed: without --encoding its bytes are taken as they are, and the first line says so.
"""

from __future__ import annotations

import codecs
import os
import stat
from pathlib import Path
from typing import NamedTuple

from mpitrain.errors import UsageError
from mpitrain.utils import textfile

SHOWN = 3  # file names per reason in the summary
CONTROLS = bytes([*range(7), *range(14, 26), *range(28, 32), 127])  # no text has many of these
BINARY_RATIO = 100  # a file is binary if more than one byte in 100 is a control character
NOT_UTF8 = "in an older encoding than UTF-8, taken byte for byte: name it with --encoding"


class Corpus(NamedTuple):
    """A text, and what it was read from, in one line."""

    text: bytes
    summary: str


def read_text(path: str, encoding: str = "") -> Corpus:
    """Return the Corpus of a file or folder. Raises UsageError."""
    _check(path, encoding)
    folder, notes, texts = os.path.isdir(path), Notes(), []
    for file in _files(path, notes) if folder else [path]:
        why = _why_unreadable(file)
        if why and not folder:
            raise UsageError(
                f"--data {path!r}: {why}; give a file or folder that every rank can read"
            )
        data = b"" if why else Path(file).read_bytes()
        text = _to_utf8(data, file, encoding, notes)
        if text is None and not folder:
            text = data
            notes.note("no text, taken byte for byte", file)
        if why or not text:
            notes.skip(why or ("empty" if text == b"" else "no text"), file)
        else:
            texts.append(text)
    summary = textfile.plain(f"{path}: {len(texts)} file{'s' * (len(texts) != 1)} read{notes}")
    if not texts:
        raise UsageError(f"--data {summary}; give a file or folder with text in it")
    return Corpus(b"\n".join(texts), summary)


def read_bytes(path: str) -> bytes:
    """Return every byte of a file, or of all files below a folder, linked folders aside.

    A run whose checkpoints hold the digest of these bytes resumes with them.
    """
    files = [Path(path)]
    if Path(path).is_dir():
        files = sorted(Path(folder, name) for folder, _, names in os.walk(path) for name in names)
    return b"\n".join(file.read_bytes() for file in files if not _why_unreadable(str(file)))


class Notes:
    """Skipped files and warnings, for the summary."""

    def __init__(self) -> None:
        self._skipped: dict[str, list[str]] = {}
        self._notes: dict[str, list[str]] = {}

    def skip(self, why: str, path: str) -> None:
        """Note a file or folder that is not read."""
        self._skipped.setdefault(why, []).append(os.path.basename(path))

    def note(self, what: str, path: str) -> None:
        """Note what to know of a file that is read."""
        self._notes.setdefault(what, []).append(os.path.basename(path))

    def __str__(self) -> str:
        kinds = [
            f"{len(names)} {why} ({_format_names(names)})" for why, names in self._skipped.items()
        ]
        count = sum(map(len, self._skipped.values()))
        return (f", {count} left out: {', '.join(kinds)}" if count else "") + "".join(
            f"; {_format_names(names)}: {what}" for what, names in self._notes.items()
        )


def _format_names(names: list[str]) -> str:
    return ", ".join(names[:SHOWN]) + ", ..." * (len(names) > SHOWN)


def _check(path: str, encoding: str) -> None:
    if not os.path.lexists(path):
        raise UsageError(
            f"--data {path!r}: no such file or folder; leave it out to train on "
            "Python's language reference"
        )
    try:
        codecs.lookup(encoding or "utf-8")
    except LookupError:
        raise UsageError(
            f"--encoding={encoding!r}: no such encoding; that of older files from "
            "Western Europe is cp1252"
        ) from None


def _files(path: str, notes: Notes) -> list[str]:
    """Return the files below a folder, by name."""
    seen = {_identity(path)}

    def is_new(folder: str, name: str) -> bool:
        identity = _identity(os.path.join(folder, name))
        why = "hidden" if name.startswith(".") else "linked twice" if identity in seen else ""
        if why:
            notes.skip(why, name)
        elif identity:
            seen.add(identity)
        return not why

    def unreadable(error: OSError) -> None:
        notes.skip((error.strerror or "unreadable").lower(), str(error.filename))

    found: list[str] = []
    for folder, folders, names in os.walk(path, onerror=unreadable, followlinks=True):
        folders[:] = [name for name in sorted(folders) if is_new(folder, name)]
        found += [os.path.join(folder, name) for name in sorted(names) if is_new(folder, name)]
    return sorted(found, key=Path)


def _identity(path: str) -> tuple[int, int] | None:
    """Return the device and inode of a path; None for a broken link."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_dev, found.st_ino


def _why_unreadable(path: str) -> str:
    """Return why `path` cannot be read, '' if it can."""
    try:
        mode = os.stat(path).st_mode
        if stat.S_ISREG(mode):
            with open(path, "rb"):
                return ""
    except OSError as error:
        return (error.strerror or "unreadable").lower()
    return "a pipe, which only one can read" if stat.S_ISFIFO(mode) else "no file"


def _to_utf8(data: bytes, path: str, encoding: str, notes: Notes) -> bytes | None:
    """Return what a file holds as UTF-8, None if it is no text."""
    text = textfile.decode(data)
    if (
        text is None and data.count(0) <= len(data) // BINARY_RATIO
    ):  # fixed-width exports leave some
        data = data.replace(b"\0", b"")
        text = textfile.decode(data)
    known = (text or "").encode("utf-8", "surrogateescape")
    if (
        text is None
        or len(known) - len(known.translate(None, CONTROLS)) > len(known) // BINARY_RATIO
    ):
        return None
    try:
        return text.encode()
    except UnicodeEncodeError:  # letters that are not in UTF-8
        if not encoding:
            notes.note(NOT_UTF8, path)
            return known
    try:
        return data.decode(encoding).replace("\r\n", "\n").replace("\r", "\n").encode()
    except UnicodeDecodeError as error:
        raise UsageError(
            f"--encoding={encoding!r}: {path!r} is in another one, for it has no byte "
            f"{data[error.start]:#x}, which is at {error.start}"
        ) from None
