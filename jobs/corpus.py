"""Reads the file or folder of --data as one text, and reports which files were skipped.

Of a folder, the text files below it are read, by name: nothing hidden, no pictures or archives, and
nothing twice, whichever links lead to it. Files are UTF-8, or else all in the --encoding. Texts
come as UTF-8 with lines that end in "\\n", and JSON Lines gives its field "text".
"""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import NamedTuple

from mpitrain.errors import UsageError
from mpitrain.utils import textfile, training_text

SHOWN = 3  # file names per reason in the summary


class Corpus(NamedTuple):
    """A text, and what it was read from, in one line."""

    text: bytes
    summary: str


def read_text(path: str, encoding: str = "") -> Corpus:
    """Return the Corpus of a file or folder. Raises UsageError."""
    _check(path, encoding)
    notes = Notes()
    if os.path.isdir(path):
        texts = [_read_or_skip(file, encoding, notes) for file in list_files(path, notes)]
    elif why := why_unreadable(path):
        raise UsageError(f"--data {path!r}: {why}; give a file or folder that every rank can read")
    else:
        texts = [_read(path, encoding, notes, strict=True)]
    texts = [text for text in texts if text]
    summary = textfile.plain(f"{path}: {len(texts)} file{'s' * (len(texts) != 1)} read{notes}")
    if not texts:
        raise UsageError(f"--data {summary}; give a file or folder with text in it")
    return Corpus(b"\n".join(texts), summary)


def _read_or_skip(file: str, encoding: str, notes: Notes) -> bytes:
    """Return the text of a file in a folder, or b"" if it has none."""
    if why := why_unreadable(file):
        notes.skip(why, file)
        return b""
    try:
        return _read(file, encoding, notes, strict=False)
    except training_text.NoText as error:
        notes.skip(str(error.__cause__), file)
        return b""


def _read(file: str, encoding: str, notes: Notes, strict: bool) -> bytes:
    text, note = training_text.extract(Path(file).read_bytes(), file, encoding, strict)
    if text is None:
        notes.skip(f"not text in {encoding or 'UTF-8'}", file)
        notes.note(f"if that is text, {training_text.REMEDY}", file)
    elif not text:
        notes.skip("empty", file)
    elif note:
        notes.note(note, file)
    return text or b""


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
        notes = [f"; {_format_names(names)}: {what}" for what, names in self._notes.items()]
        return (f", {count} left out: {', '.join(kinds)}" if count else "") + "".join(notes)


def _format_names(names: list[str]) -> str:
    return ", ".join(names[:SHOWN]) + ", ..." * (len(names) > SHOWN)


def _check(path: str, encoding: str) -> None:
    if not os.path.lexists(path):
        raise UsageError(
            f"--data {path!r}: no such file or folder; leave it out to train on "
            "Python's language reference"
        )
    training_text.check_encoding(encoding)


def list_files(path: str, notes: Notes) -> list[str]:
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


def why_unreadable(path: str) -> str:
    """Return why `path` cannot be read, '' if it can."""
    try:
        mode = os.stat(path).st_mode
        if stat.S_ISREG(mode):
            with open(path, "rb"):
                return ""
    except OSError as error:
        return (error.strerror or "unreadable").lower()
    return "a pipe, which only one can read" if stat.S_ISFIFO(mode) else "no file"
