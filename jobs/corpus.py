"""Reads the file or folder of --data as one text, and reports which files were skipped.

Of a folder, the text files below it are read, by name: nothing hidden, no pictures or archives, and
nothing twice, whichever links lead to it. Texts come as UTF-8 with lines that end in "\\n", however
they were saved, and JSON Lines gives its field "text". What an older encoding meant is not guessed:
without --encoding its bytes are taken as they are, like those of a binary file that is named, and
the first line says so.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import NamedTuple

from mpitrain.errors import UsageError
from mpitrain.utils import textfile, training_text

SHOWN = 3  # file names per reason in the summary
MAX_NOTES = 6  # in the summary; one with a line number is new for every file


class Corpus(NamedTuple):
    """A text, and what it was read from, in one line."""

    text: bytes
    summary: str


def read_text(path: str, encoding: str = "", strict: bool = False) -> Corpus:
    """Return the Corpus of a file or folder. Raises UsageError; if `strict`, for bad UTF-8 too."""
    _check(path, encoding)
    folder, notes, texts = os.path.isdir(path), Notes(), []
    for file in _files(path, notes) if folder else [path]:
        why = _why_unreadable(file)
        if why and not folder:
            raise UsageError(
                f"--data {path!r}: {why}; give a file or folder that every rank can read"
            )
        data = b"" if why else Path(file).read_bytes()
        try:
            text, note = training_text.extract(data, file, encoding, strict)
        except training_text.NoText as error:
            if not folder:
                raise
            text, note, why = None, "", str(error.__cause__)
        if text is None and not folder:
            if strict:
                raise UsageError(f"--data {path!r} {training_text.NOT_TEXT}")
            text, note = data, "no text, taken byte for byte"
        if note and text:
            notes.note(note, file)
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


def read_unparsed(path: str, encoding: str) -> bytes:
    """Return the text as release 897b5fa read it, JSON Lines with its syntax, for its runs."""
    _check(path, encoding)
    files = _files(path, Notes()) if os.path.isdir(path) else [path]
    contents = (Path(file).read_bytes() for file in files if not _why_unreadable(file))
    return b"\n".join(filter(None, (_unparsed_text(data, encoding) for data in contents)))


def _unparsed_text(data: bytes, encoding: str) -> bytes:
    """Frozen: checkpoints hold the digest of its results."""
    if not textfile.encoding_of(data) and data.count(0) <= len(data) // 100:
        data = data.replace(b"\0", b"")
    text = textfile.decode(data) or ""
    known = text.encode(errors="surrogateescape")
    if len(known) - len(known.translate(None, training_text.CONTROLS)) > len(known) // 100:
        return b""
    if not encoding or known == text.encode(errors="ignore"):
        return known
    return data.decode(encoding, "replace").replace("\r\n", "\n").replace("\r", "\n").encode()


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
        if len(notes) > MAX_NOTES:
            notes[MAX_NOTES:] = [f"; and {len(notes) - MAX_NOTES} more notes"]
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
