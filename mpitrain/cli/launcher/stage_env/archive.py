"""Turns a Python environment into batches of bounded size, and these into a relocated copy.

Unlike with tar, each file is checked against the listing from which the copy gets its name.
"""

import contextlib
import errno
import hashlib
import os
import re
import stat
import time
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from mpitrain.utils.local_disk import Version

BATCH_NBYTES = 4 << 20
BLOCK_NBYTES = 4096  # what a member is taken to need beyond its data
NO_VERSION = Version(0, 0, 0, 0)
# The two ways in which pip names a script's interpreter; the second is for long paths.
SHEBANG = re.compile(rb"#!(?:/bin/sh\n'''exec' [\"']?(/.*?)[\"']? \"\$0\".*\n' '''|(/\S+)(.*))\n")
RELATIVE_SHEBANG = b"#!/bin/sh\n'''exec' \"${0%/*}/python\" \"$0\" \"$@\"\n' '''\n"
MAX_SHEBANG = 127  # bytes, before Linux 5.1
PTH_PATH = re.compile(r"^(?!import[ \t])[\w./][^\0\n]*(?<!\s)", re.MULTILINE)


class FileEntry(NamedTuple):
    """A directory, file or symbolic link."""

    name: str  # relative to the environment
    mode: int
    version: Version = NO_VERSION
    target: str = ""  # of a link: relative if it is in the environment, else absolute

    @property
    def is_cache(self) -> bool:
        """Whether this is bytecode, which Python writes at any time and validates itself."""
        return "/__pycache__/" in f"/{self.name}/"


Batch = list[tuple[FileEntry, bytes]]  # a large file has several consecutive parts


def name_in(prefix: str, path: str) -> str | None:
    """Return `path` relative to the real path `prefix`, or None if it is outside."""
    real = _resolve(path)
    return os.path.relpath(real, prefix) if f"{real}/".startswith(f"{prefix}/") else None


def _resolve(path: str) -> str:
    """Follow the links to directories. The place of the link bin/python selects the venv."""
    parent, name = os.path.split(path)
    if os.path.isdir(path):
        return os.path.realpath(path)
    return os.path.join(os.path.realpath(parent), name)


def _relocate_path(prefix: str, folder: str, path: str) -> str:
    """Return a `path` that starts at `folder` as the copy needs it: absolute only if outside."""
    path = _resolve(os.path.join(prefix, folder, path))
    inside = name_in(prefix, path)
    return os.path.relpath(f"/{inside}", f"/{folder}") if inside else path


def scan(prefix: str, folder: str = "") -> Iterator[FileEntry]:
    """Yield the members that this user can read, each directory before its content."""
    for entry in sorted(os.scandir(os.path.join(prefix, folder)), key=lambda entry: entry.name):
        with contextlib.suppress(FileNotFoundError, PermissionError):
            status = entry.stat(follow_symlinks=False)
            member = FileEntry(os.path.join(folder, entry.name), status.st_mode)
            if entry.is_symlink():
                target = _relocate_path(prefix, folder, os.readlink(entry.path))
                yield member._replace(target=target)
            elif entry.is_dir():
                yield member
                yield from scan(prefix, member.name)
            elif entry.is_file():
                size_only = NO_VERSION._replace(nbytes=status.st_size)
                version = size_only if member.is_cache else Version.of(entry.path)
                yield member._replace(version=version)


def digest(members: Iterable[FileEntry]) -> str:
    """Return a name that changes when a member is added, removed or written."""
    result = hashlib.sha256()
    for member in members:
        if not member.is_cache:
            result.update(ascii(member).encode())
    return result.hexdigest()[:16]


def pack(prefix: str, members: Iterable[FileEntry], copy: str) -> Iterator[Batch]:
    """Yield the members' data for `copy`. Raises OSError if one has changed since `scan`."""
    batch: Batch = []
    nbytes = 0
    for member in members:
        for data in _read(prefix, member, copy) if stat.S_ISREG(member.mode) else [b""]:
            batch.append((member, data))
            nbytes += len(data) + BLOCK_NBYTES
            if nbytes >= BATCH_NBYTES:
                yield batch
                batch, nbytes = [], 0
    if batch:
        yield batch


def _read(prefix: str, member: FileEntry, copy: str) -> Iterator[bytes]:
    path = os.path.join(prefix, member.name)
    harmless = (FileNotFoundError, PermissionError) if member.is_cache else ()
    with contextlib.suppress(*harmless), open(path, "rb") as file:
        data = file.read(min(BATCH_NBYTES, member.version.nbytes))
        folder = os.path.dirname(member.name)
        if folder == "bin":
            data = _relocate_script(prefix, copy, data)
        elif folder.endswith("/site-packages") and member.name.endswith(".pth"):
            text = PTH_PATH.sub(
                lambda line: _relocate_path(prefix, folder, line[0]), os.fsdecode(data)
            )
            data = os.fsencode(text)
        yield data
        while file.peek(1):
            yield file.read(BATCH_NBYTES)
        if not member.is_cache and Version.of_open(file) != member.version:
            raise OSError(errno.ESTALE, "the environment is being changed", path)


def _relocate_script(prefix: str, copy: str, data: bytes) -> bytes:
    """Make a script of the environment's Python use that of the copy."""
    match = SHEBANG.match(data)
    python = name_in(prefix, os.fsdecode(match[1] or match[2])) if match else None
    if not (match and python and python.startswith("bin/python")):
        return data
    line = os.fsencode(f"#!{copy}/{python}") + (match[3] or b"") + b"\n"
    if " " in copy or len(line) > MAX_SHEBANG:
        fits = not match[3] and b"from __future__" not in data  # which allows one string before it
        line = RELATIVE_SHEBANG if fits else match[0]
    return line + data[match.end() :]


class Unpacker:
    """Writes batches to the empty directory `root`, and nowhere else."""

    def __init__(self, root: str) -> None:
        self.files: list[str] = []  # and links, without the bytecode
        self._root = root
        self._directories = {""}  # made here, so no member is written through a link
        self._last_file = ""

    def write(self, batch: Batch) -> None:
        """Create the members of the next batch. Raises OSError."""
        for member, data in batch:
            parent, name = os.path.split(member.name)
            if parent not in self._directories or name in ("", ".", ".."):
                raise OSError(errno.EINVAL, "not a path inside the environment", member.name)
            path = os.path.join(self._root, member.name)
            if not (stat.S_ISDIR(member.mode) or member.is_cache or member.name == self._last_file):
                self.files.append(member.name)
            if stat.S_ISDIR(member.mode):
                os.mkdir(path, 0o700)
                self._directories.add(member.name)
            elif stat.S_ISLNK(member.mode):
                os.symlink(member.target, path)
            else:
                flags = os.O_APPEND if member.name == self._last_file else os.O_CREAT | os.O_EXCL
                mode = 0o700 if member.mode & 0o111 else 0o600
                with open(os.open(path, os.O_WRONLY | flags, mode), "wb") as file:
                    file.write(data)
                self._last_file = member.name
                if not member.is_cache:  # bytecode is valid for one time stamp of its source
                    os.utime(path, ns=(time.time_ns(), member.version.mtime_ns))
