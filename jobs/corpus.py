"""What --data names, as one text: which files are read, which are left out, and why.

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

SHOWN = 3  # names of a kind in the first line
CONTROLS = bytes([*range(7), *range(14, 26), *range(28, 32), 127])  # no text has many of these
MANY = 100  # one byte in so many
OLDER = "in an older encoding than UTF-8, taken byte for byte: name it with --encoding"


class Corpus(NamedTuple):
    """A text, and what it was read from, in one line."""

    text: bytes
    told: str


def read_text(path: str, encoding: str = "") -> Corpus:
    """Return the Corpus of a file or folder. Raises UsageError."""
    _check(path, encoding)
    folder, odd, texts = os.path.isdir(path), Odd(), []
    for file in _files(path, odd) if folder else [path]:
        why = _no_file(file)
        if why and not folder:
            raise UsageError(
                f"--data {path!r}: {why}; give a file or folder that every rank can read"
            )
        data = b"" if why else Path(file).read_bytes()
        text = _text(data, file, encoding, odd)
        if text is None and not folder:
            text = data
            odd.note("no text, taken byte for byte", file)
        if why or not text:
            odd.leave_out(why or ("empty" if text == b"" else "no text"), file)
        else:
            texts.append(text)
    told = textfile.plain(f"{path}: {len(texts)} file{'s' * (len(texts) != 1)} read{odd}")
    if not texts:
        raise UsageError(f"--data {told}; give a file or folder with text in it")
    return Corpus(b"\n".join(texts), told)


def read_bytes(path: str) -> bytes:
    """Return every byte of a file, or of all files below a folder, linked folders aside.

    For a run whose checkpoints know the text so: it goes on with what it was begun with.
    """
    files = [Path(path)]
    if Path(path).is_dir():
        files = sorted(Path(folder, name) for folder, _, names in os.walk(path) for name in names)
    return b"\n".join(file.read_bytes() for file in files if not _no_file(str(file)))


class Odd:
    """What was left out, and what was taken with a doubt: for the first line."""

    def __init__(self) -> None:
        self._left_out: dict[str, list[str]] = {}
        self._notes: dict[str, list[str]] = {}

    def leave_out(self, why: str, path: str) -> None:
        """Note a file or folder that is not read."""
        self._left_out.setdefault(why, []).append(os.path.basename(path))

    def note(self, what: str, path: str) -> None:
        """Note what to know of a file that is read."""
        self._notes.setdefault(what, []).append(os.path.basename(path))

    def __str__(self) -> str:
        kinds = [f"{len(names)} {why} ({_listed(names)})" for why, names in self._left_out.items()]
        count = sum(map(len, self._left_out.values()))
        return (f", {count} left out: {', '.join(kinds)}" if count else "") + "".join(
            f"; {_listed(names)}: {what}" for what, names in self._notes.items()
        )


def _listed(names: list[str]) -> str:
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


def _files(path: str, odd: Odd) -> list[str]:
    """Return the files below a folder, by name."""
    seen = {_identity(path)}

    def is_new(folder: str, name: str) -> bool:
        who = _identity(os.path.join(folder, name))
        why = "hidden" if name.startswith(".") else "linked twice" if who in seen else ""
        if why:
            odd.leave_out(why, name)
        elif who:
            seen.add(who)
        return not why

    def unreadable(error: OSError) -> None:
        odd.leave_out((error.strerror or "unreadable").lower(), str(error.filename))

    found: list[str] = []
    for folder, folders, names in os.walk(path, onerror=unreadable, followlinks=True):
        folders[:] = [name for name in sorted(folders) if is_new(folder, name)]
        found += [os.path.join(folder, name) for name in sorted(names) if is_new(folder, name)]
    return sorted(found, key=Path)


def _identity(path: str) -> tuple[int, int] | None:
    """Return what a file or folder is known by under all its names; None for a broken link."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_dev, found.st_ino


def _no_file(path: str) -> str:
    """Return why `path` cannot be read, '' if it can."""
    try:
        mode = os.stat(path).st_mode
        if stat.S_ISREG(mode):
            with open(path, "rb"):
                return ""
    except OSError as error:
        return (error.strerror or "unreadable").lower()
    return "a pipe, which only one can read" if stat.S_ISFIFO(mode) else "no file"


def _text(data: bytes, path: str, encoding: str, odd: Odd) -> bytes | None:
    """Return what a file holds as UTF-8, None if it is no text."""
    text = textfile.decode(data)
    if text is None and data.count(0) <= len(data) // MANY:  # fixed-width exports leave some
        data = data.replace(b"\0", b"")
        text = textfile.decode(data)
    known = (text or "").encode("utf-8", "surrogateescape")
    if text is None or len(known) - len(known.translate(None, CONTROLS)) > len(known) // MANY:
        return None
    try:
        return text.encode()
    except UnicodeEncodeError:  # letters that are not in UTF-8
        if not encoding:
            odd.note(OLDER, path)
            return known
    try:
        return data.decode(encoding).replace("\r\n", "\n").replace("\r", "\n").encode()
    except UnicodeDecodeError as error:
        raise UsageError(
            f"--encoding={encoding!r}: {path!r} is in another one, for it has no byte "
            f"{data[error.start]:#x}, which is at {error.start}"
        ) from None
