"""Checks that all ranks see a checkpoint directory, and can write to it."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from mpitrain.checkpoint.agree import on_all, on_root
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.errors import SaveFailed, UsageError
from mpitrain.utils.protocols import Group


def probe(comm: Group, directory: Directory) -> list[str]:
    """Create the directory, and return the type of its file system on each rank. Collective.

    Raises:
        SaveFailed: If it exists but cannot be written. A load may still work.
        UsageError: If it cannot be created, or is not the same on all ranks.
    """

    def create_token() -> str:
        with _naming_errors(directory.path):
            return directory.prepare()

    def find_token(token: str) -> str:
        with _naming_errors(directory.path):
            try:
                return directory.probe(token)
            except FileNotFoundError:
                raise UsageError(
                    f"directory={directory.path!r} is not the same directory on every rank: it "
                    "must be on a file system that all nodes share"
                ) from None

    token = on_root(comm, create_token, UsageError)
    try:
        return on_all(comm, lambda: find_token(token), UsageError)
    finally:
        if comm.rank == 0:
            os.unlink(directory.file(token))


@contextmanager
def _naming_errors(path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        kind = SaveFailed if os.path.isdir(path) else UsageError
        cause = str(error.strerror).lower()
        raise kind(f"directory={path!r} cannot be written: {cause}; give one that can") from None
