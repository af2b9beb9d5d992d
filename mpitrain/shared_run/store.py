"""The files of a shared run. They need close-to-open consistency, and atomic link and rename.

    shared-run.json      the settings of the first job
    step-R.h5            a state: the checkpoint after R rounds
    verdicts/R           the result of round R. Jobs never remove it
    blocks/              the unclaimed data; see `blocks`
    stopped, finished    a request to stop all jobs; the last state exists
    finishing            a request to finish the run early
    work/member.JOB      rounds wait for JOB, and this says how long
    work/R.due.all       a job has finished its steps, so all end round R
    work/R.delta.JOB     a header, then the chunks of `weights`
    work/R.merger.N      the job that makes attempt N to merge; R.saver.N, to save the last state
    work/R.mean.JOB      the mean of the deltas, as JOB computed it
    work/R.wanted.JOB    JOB needs a newer state than R
    work/R.state.JOB     the directory in which JOB writes a state

A complete file gets its name by link, which fails if the name is taken, so the first job wins.
Until then it is R.partial.* in the same directory, because BeeGFS before 7.4 links only within one.
"""

import contextlib
import errno
import json
import os
import re
import threading
import zlib
from collections.abc import Iterator
from typing import Any, BinaryIO

from mpitrain.checkpoint.format.layout import SHARED_RUN, step_of
from mpitrain.checkpoint.storage import files
from mpitrain.errors import Damaged
from mpitrain.shared_run.decisions import Listing, RoundResult, WorkFile
from mpitrain.utils import filesystem

SETTINGS, STOPPED, FINISHING, FINISHED = SHARED_RUN, "stopped", "finishing", "finished"
HEARTBEAT_SECONDS = 0.5


def write_record(file: BinaryIO, value: dict[str, Any]) -> None:
    """Write one line of JSON with a checksum."""
    checksum = zlib.crc32(json.dumps(value).encode())
    file.write(json.dumps({**value, "crc32": checksum}).encode() + b"\n")


def read_record(file: BinaryIO) -> dict[str, Any]:
    with contextlib.suppress(ValueError, TypeError, KeyError, AttributeError):
        value: dict[str, Any] = json.loads(file.readline())
        if value.pop("crc32") == zlib.crc32(json.dumps(value).encode()):
            return value
    raise Damaged(f"{file.name} is damaged or was edited: restore it, or start a new run")


class Store:
    """Names are relative to `path`. Methods raise OSError."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = os.path.abspath(path)

    def look(self) -> Listing:
        top, work = self.names(""), self.names("work")
        matches = (re.fullmatch(r"(\d+)\.(\w+)\.(.+)", name) for name in work)
        pins = (step_of(name[:-4] + ".h5") for name in top if name.endswith(".pin"))
        partial = (re.fullmatch(r"(\d+)\.partial\..+", name) for name in top)
        return Listing(
            members=frozenset(x.removeprefix("member.") for x in work if x.startswith("member.")),
            files=[WorkFile(int(match[1]), match[2], match[3]) for match in matches if match],
            states=self.states(top),
            pinned=frozenset(pins),
            stopped=STOPPED in top,
            finishing=FINISHING in top,
            finished=FINISHED in top,
            partial_states={match[0]: int(match[1]) for match in partial if match},
        )

    def states(self, names: list[str] | None = None) -> list[int]:
        return sorted(step for step in map(step_of, names or self.names("")) if step is not None)

    def is_new(self) -> bool:
        return not (self.states() or self.names("verdicts"))

    def read(self, name: str) -> Any:
        """Return the record `name`, or None if there is none. Raises Damaged."""
        with contextlib.suppress(FileNotFoundError), self.open(name) as file:
            return read_record(file)
        return None

    def verdict(self, number: int) -> RoundResult | None:
        record = self.read(f"verdicts/{number}")
        return record and RoundResult(**record)

    def propose(self, name: str, value: dict[str, Any], number: int, durable: bool = True) -> None:
        """Write the record `name`, unless it exists. Only a read tells who has won."""
        with self.publish(name, number, durable) as file:
            write_record(file, value)

    @contextlib.contextmanager
    def publish(self, name: str, number: int, durable: bool) -> Iterator[BinaryIO]:
        """Write the file `name`, unless it exists. After round `number`, this may fail."""
        partial = os.path.join(os.path.dirname(name), f"{number}.partial.{os.urandom(8).hex()}")
        try:
            with self.create(partial, durable) as file:
                yield file
            self.link(partial, name, durable)
        finally:
            self.remove(partial)

    @contextlib.contextmanager
    def heartbeat(self, name: str) -> Iterator[None]:
        """Keep changing `modified(name)` during the block."""
        done = threading.Event()

        def beat() -> None:
            while not done.wait(HEARTBEAT_SECONDS):
                self.refresh(name)

        threading.Thread(target=beat, daemon=True).start()
        try:
            yield
        finally:
            done.set()

    def touch(self, name: str, value: dict[str, Any] | None = None) -> None:
        """Write a file in place, which another job may remove meanwhile."""
        try:
            with self.create(name) as file:
                if value:
                    write_record(file, value)
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise

    # -- single file operations ------------------------------------------------------------------

    def locate(self, name: str) -> str:
        return os.path.join(self.path, name)

    def names(self, directory: str) -> list[str]:
        for _ in range(2):
            with contextlib.suppress(FileNotFoundError):
                return os.listdir(self.locate(directory))
            filesystem.revalidate(self.locate(directory))
        return []

    def open(self, name: str) -> BinaryIO:
        filesystem.LookupCache(os.path.dirname(self.locate(name))).refresh()
        return open(self.locate(name), "rb", opener=filesystem.open_regular)

    @contextlib.contextmanager
    def create(self, name: str, durable: bool = False) -> Iterator[BinaryIO]:
        with open(self.locate(name), "wb", opener=filesystem.open_regular) as file:
            yield file
            if durable:
                file.flush()
                files.sync(file.fileno())

    def make_directory(self, name: str) -> None:
        filesystem.revalidate(self.locate(name))
        filesystem.make_directory(self.locate(name))

    def link(self, source: str, target: str, durable: bool = True) -> None:
        with contextlib.suppress(FileExistsError):  # NFS may also say so after a lost reply
            os.link(self.locate(source), self.locate(target))
        if durable:
            files.sync_directory(os.path.dirname(self.locate(target)))

    def rename(self, source: str, target: str) -> None:
        os.rename(self.locate(source), self.locate(target))
        files.sync_directory(os.path.dirname(self.locate(target)))

    def refresh(self, name: str) -> None:
        """Show that a file is in use, to other jobs or to a purge of old files."""
        with contextlib.suppress(OSError):
            os.utime(self.locate(name))

    def modified(self, name: str) -> float | None:
        with contextlib.suppress(OSError), self.open(name) as file:  # NFS would cache a stat
            return os.fstat(file.fileno()).st_mtime
        return None

    def remove(self, name: str) -> None:
        files.clean_up(self.locate(name))
