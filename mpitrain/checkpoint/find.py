"""Finds the checkpoint or snapshot that a load takes, and verifies it. Nothing is loaded here."""

from collections.abc import Collection
from dataclasses import dataclass
from functools import partial
from typing import Any

from mpitrain.checkpoint.agree import on_all, on_root
from mpitrain.checkpoint.contents import trained
from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.checkpoint.format.layout import file_name
from mpitrain.checkpoint.reading.crew import spare
from mpitrain.checkpoint.reading.nans import refuse_diverged
from mpitrain.checkpoint.reading.opening import Index, Lister, open_index
from mpitrain.checkpoint.reading.verify import verify_blocks
from mpitrain.checkpoint.snapshots.snapshots import Snapshots
from mpitrain.checkpoint.storage.directory import LOG, Directory
from mpitrain.errors import Damaged, Diverged, Unreadable
from mpitrain.utils.filesystem import LookupCache
from mpitrain.utils.protocols import Group

ANY_STEP = -1  # every snapshot is newer


@dataclass(frozen=True)
class Found:
    index: Index
    is_sound: bool  # all of it was read, and it has neither damage nor NaN
    details: dict[str, Any]  # for the history: with snapshots, on rank 0, the "source" and "why"

    @property
    def is_snapshot(self) -> bool:
        return self.details.get("source") == "snapshot"


class Finder:
    """Searches one directory. A search is collective, and raises Unreadable at once.

    With `verify`, the ranks compare all blocks with their checksums, and otherwise only the seal.

    Attributes:
        skipped: The name and the fault of each unsound checkpoint that the last search has met.
    """

    def __init__(self, directory: Directory, lister: Lister | None = None) -> None:
        self.skipped: list[tuple[str, str]] = []
        self._directory = directory
        self._lister = lister

    def open_newest_ahead(self) -> None:
        """Begin to list the newest checkpoint, which a load will probably ask for. Local."""
        checkpoints = self._directory.checkpoints()
        if checkpoints and self._lister:
            _, name = checkpoints[0]
            self._lister.start(self._directory.file(name))

    def find(
        self,
        comm: Group,
        parts: Parts,
        verify: bool,
        snapshots: Snapshots | None,
        step: int | None,
        passed_over: Collection[str],
    ) -> Found | None:
        """Return the checkpoint or snapshot of `step`, or else as `find_newest` does."""
        self.skipped = []
        if snapshots:
            snapshots.begin_load(step)
        if step is None:
            index = self.find_newest(comm, parts, verify, snapshots, passed_over)
        else:
            index = self._find_step(comm, parts, verify, snapshots, step)
        details = snapshots.end_load(index, self.skipped) if snapshots else {}
        return None if index is None else Found(index, verify and step is None, details)

    def find_newest(
        self,
        comm: Group,
        parts: Parts,
        verify: bool = True,
        snapshots: Snapshots | None = None,
        passed_over: Collection[str] = (),
    ) -> Index | None:
        """Return the newest that is sound, or None if there is none at all.

        Raises Damaged or Diverged, as the newest is, if all checkpoints are unsound.

        passed_over: The names of checkpoints that are not tried.
        """
        directory = self._directory
        untrained = () if parts.model is None else trained.find_untrained(parts.model)
        checkpoints, abandoned = on_root(
            comm, lambda: (directory.checkpoints(), directory.abandoned()), Unreadable
        )
        LookupCache(directory.path).refresh()  # rank 0 has created or replaced these names

        newest_fault: type[Exception] | None = None
        for step, name in checkpoints:
            if name in passed_over:
                continue
            step_to_beat = ANY_STEP if name in abandoned else step
            if snapshots and (snapshot := snapshots.load_newer(step_to_beat, parts)):
                return snapshot
            try:
                index, nan_paths = self._open(comm, step, verify)
                if nan_paths:
                    on_root(comm, partial(refuse_diverged, index, nan_paths, untrained), Unreadable)
                return index
            except (Damaged, Diverged) as error:
                newest_fault = newest_fault or type(error)
                self._skip(comm, name, error)

        if snapshots and (snapshot := snapshots.load_newer(ANY_STEP, parts)):
            return snapshot
        if newest_fault:
            raise newest_fault(
                f"none of the {len(self.skipped)} checkpoints in {directory.path} verifies; the "
                f"newest: {self.skipped[0][1]}"
            )
        return None

    def _find_step(
        self, comm: Group, parts: Parts, verify: bool, snapshots: Snapshots | None, step: int
    ) -> Index:
        """Return that of `step`, even if it holds NaN. Raises UsageError if there is none."""
        if snapshots and (snapshot := snapshots.load_newer(ANY_STEP, parts)):
            return snapshot  # `begin_load` has listed only those of this step
        on_root(comm, lambda: self._directory.require(step), Unreadable)
        LookupCache(self._directory.path).refresh()
        index, _ = self._open(comm, step, verify)
        return index

    def _open(self, comm: Group, step: int, verify: bool) -> tuple[Index, list[str]]:
        """Return the Index of a checkpoint, and the paths of its datasets with NaN."""
        name = file_name(step)
        path = self._directory.file(name)
        index = on_root(comm, lambda: open_index(path, self._lister), Unreadable)
        nan_paths: list[str] = []
        if verify:
            verify_share = partial(
                verify_blocks, index, comm.rank, comm.size, spare(comm.local_size)
            )
            nan_paths = [path for paths in on_all(comm, verify_share, Unreadable) for path in paths]
        if index.step != step:
            raise Damaged(f"{name}: its contents are those of step {index.step}")
        return index, nan_paths

    def _skip(self, comm: Group, name: str, error: Exception) -> None:
        self.skipped.append((name, str(error)))
        if comm.rank == 0:
            fault = "damaged" if isinstance(error, Damaged) else "diverged"
            LOG.warning("skipping a %s checkpoint: %s", fault, error)
            self._directory.record(fault, name, why=str(error))
