"""Node-local snapshots: which one to keep, which to load, and what becomes of them at the end.

A file on a node may be of an earlier run in the same shared directory. So `snapshots.json` in that
directory says which snapshots continue the run: the one that the last start has loaded, and those
with its token. It also has the step of the last checkpoint; if that is gone, the user has gone back
or begun anew, and no snapshot counts.
"""

import atexit
import contextlib
import hashlib
import json
import os
import secrets
import shlex
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import torch

from mpitrain.checkpoint.agree import described, on_all, on_root
from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.checkpoint.contents.state import RankState
from mpitrain.checkpoint.format.layout import SNAPSHOTS, file_name
from mpitrain.checkpoint.reading.opening import Index, open_index
from mpitrain.checkpoint.snapshots.snapshot_directory import Name, SnapshotDirectory, parse
from mpitrain.checkpoint.snapshots.snapshot_load import Snapshot
from mpitrain.checkpoint.snapshots.snapshot_write import SnapshotWriter
from mpitrain.checkpoint.storage import fence
from mpitrain.checkpoint.storage.directory import LOG, Directory
from mpitrain.checkpoint.storage.prune import Pruner
from mpitrain.comm.alone import Alone
from mpitrain.comm.process_group import ProcessGroupComm
from mpitrain.config import environment
from mpitrain.errors import CheckpointError, Damaged, Diverged, SaveFailed, Unreadable, UsageError
from mpitrain.runtime import cleanup, exit_hooks, launch
from mpitrain.runtime.preemption import outcome
from mpitrain.utils import filesystem


def is_failure(error: BaseException | None) -> bool:
    """Return whether a program that ends with `error` may be restarted from a snapshot."""
    if isinstance(error, SystemExit):
        return error.code not in (None, 0, *outcome.WELL)
    return error is not None


class Snapshots:
    """The snapshots of one Checkpoints object.

    The constructor, `take`, `begin_load`, `load_newer` and `close` are collective.

    Args:
        finish: Waits for a background save. Collective.
        wait: The same for this rank's part of it. Local.
        foreign: Returns the names of other jobs' checkpoints, which do not stand for a snapshot.
    """

    def __init__(
        self,
        comm: Any,
        shared: Directory,
        pruner: Pruner,
        local: Any,
        finish: Callable[[], None],
        wait: Callable[[], None],
        foreign: Callable[[], set[str]],
    ) -> None:
        self._comm = comm
        self._shared = shared
        self._pruner = pruner
        self._foreign = foreign
        self._finish = finish
        self._wait = wait
        self._pid = os.getpid()
        self._directory = _claim(comm, shared, local)
        self._writer = SnapshotWriter(comm, self._directory)
        self._token = self._new_token()
        self._serial = 0
        self._is_recorded = False
        self._loaded: Name | None = None
        self._newest: Name | None = None  # that is complete, and was written or loaded here
        self._saved = -1  # the newest step that this object has saved
        self._damaged: set[str] = set()  # checkpoints that the last load has skipped
        self._candidates: list[Name] = []
        self._notes: list[str] = []
        self._failed: list[bool] = []
        self._reported = ""
        self._channel: Any = None
        self._is_open = False
        self._earlier_error = sys.exc_info()[1]  # the whole run may be inside an `except` block
        self._awaits_shutdown = not isinstance(comm, (Alone, ProcessGroupComm))
        if self._awaits_shutdown:
            exit_hooks.on_shutdown(weakref.WeakMethod(self._at_shutdown))
        self._open()

    def take(self, step: int, agree_on_state: Callable[[], RankState]) -> str | None:
        """Write a snapshot; return the path of this node's file, or None if it is not complete."""
        self._open()
        self._serial += 1
        name = Name(step, self._serial, self._token)

        def check() -> None:
            fence.check(f"take a snapshot of step {step}")
            if not self._is_recorded:
                self._record(self._newest_shared())

        errors = self._writer.write(self._channel, name, self._newest, agree_on_state, check)
        failed = list(map(bool, errors))
        is_complete = not any(failed[node - 1] and failed[node] for node in range(len(failed)))
        if is_complete:
            self._newest = name
        if any(failed) and failed != self._failed and self._comm.rank == 0:
            result = "the next node has a copy" if is_complete else "it is dropped"
            LOG.warning(
                f"the snapshot of step {step} failed on {sum(failed)} of {len(failed)} nodes (%s); "
                f"{result} and training continues. Free some space there, or give another local=",
                next(filter(None, errors)),
            )
        self._failed = failed
        is_here = is_complete and not failed[self._writer.node]
        return self._directory.file(name) if is_here else None

    def saved(self, step: int) -> None:
        """Note that the shared directory has a checkpoint of `step`."""
        self._saved = step
        self._damaged.discard(file_name(step))
        if self._comm.local_rank == 0 and not self._is_unsaved():
            self._directory.remove([cleanup.UNSAVED])
        if self._comm.rank == 0 and not fence.is_superseded():
            with contextlib.suppress(OSError):  # the record before it still holds
                self._record(step)

    @property
    def newest_step(self) -> int:
        return self._newest.step if self._newest else -1

    def set_back(self, step: int) -> None:
        """Disown all snapshots but a new one of `step`, to which the run went back. Collective."""
        self._token = self._new_token()
        self._saved = -1
        self._is_recorded = False
        self._loaded = self._newest = self._newest if self.newest_step == step else None
        if self._comm.rank == 0 and not fence.is_superseded():
            with contextlib.suppress(OSError):  # the next snapshot or save records it
                self._record(self._newest_shared())

    def exist(self) -> bool:
        """Return whether this node has any."""
        return bool(self._directory.names())

    def save_newest(self) -> None:
        """Save the newest snapshot if no checkpoint is as new. Collective."""
        if self._newest is not None and self._newest.step > self._find_saved_step(self._comm):
            self._save_first_intact(self._comm, [self._newest])

    def begin_load(self, step: int | None = None) -> None:
        """List the snapshots that `load_newer` tries: all, or those of `step`."""
        self._open()
        self._candidates = [x for x in self._list(self._comm, ()) if step in (None, x.step)]
        self._notes = []
        self._token = self._new_token()
        self._is_recorded = False
        self._loaded = self._newest = None
        self._saved = -1

    def load_newer(self, step: int, parts: Parts) -> Index | None:
        """Return the Index of the newest snapshot after `step` that is complete on every node."""
        comm = self._comm
        while self._candidates and self._candidates[0].step > step:
            name = self._candidates.pop(0)
            try:
                snapshot = Snapshot(comm, self._channel, self._directory, name)
                on_root(comm, lambda: fence.check("load a snapshot"), SaveFailed)
                try:
                    index = snapshot.fetch(parts, self._token)
                except SaveFailed as error:
                    path = self._save(snapshot)
                    self._notes.append(f"its snapshot was saved there, as it did not fit: {error}")
                    return on_root(comm, partial(open_index, path), Unreadable)
            except Damaged as error:
                self._notes.append(f"skipped the snapshot of step {name.step}: {error}")
                continue
            self._loaded = self._newest = name
            self._notes += snapshot.notes
            return index
        return None

    def end_load(self, index: Index | None, skipped: list[tuple[str, str]]) -> dict[str, Any]:
        """Say on rank 0 what was loaded and why; return the same for the history."""
        self._damaged = {name for name, _ in skipped}
        if self._comm.rank or (index is None and not self._notes):
            return {}
        if self._loaded is not None:
            saved = self._newest_shared(self._damaged)
            why = [f"the last checkpoint is of step {saved}" if saved >= 0 else "no checkpoint yet"]
            details = {"source": "snapshot", "why": "; ".join(why + self._notes)}
            what = f"step {self._loaded.step} from the snapshot in {self._directory.path}"
        else:
            details = {"source": "shared", "why": "; ".join(self._notes) or "no newer snapshot"}
            what = f"step {index.step} from the shared checkpoint {index.path}" if index else ""
        line = f"loaded {what or 'nothing'}: {details['why']}"
        if line.partition(": ")[0] != self._reported:  # a program may load its parts one by one
            log = LOG.warning if self._notes else LOG.info  # the notes tell of lost copies
            log("%s", line)
        self._reported = line.partition(": ")[0]
        return details

    def close(self) -> None:
        """Save the newest snapshot if no checkpoint is as new, and remove all.

        No node removes any before that checkpoint exists, so a kill meanwhile loses nothing.
        During an exception they stay: it may be this rank's only, and the others would not come.
        """
        if self._is_failing():
            self.leave()
        elif self._is_open:
            try:
                comm = self._comm if self._can_communicate() else Alone()
                self._close_or_keep(comm, self._finish)
            finally:
                self.leave()

    def leave(self) -> None:
        """Leave the snapshots to a restart."""
        self._is_open = False
        self._directory.release()
        atexit.unregister(self._at_exit)
        if self._channel is not None and self._awaits_shutdown:
            self._comm.retire(self._channel, lambda: None)
        self._channel = None

    def _is_failing(self) -> bool:
        error = sys.exc_info()[1]
        return error is not self._earlier_error and is_failure(error)

    def _new_token(self) -> str:
        return self._comm.broadcast_object(secrets.token_hex(6))

    def _open(self) -> None:
        if not self._is_open:
            self._is_open = True
            atexit.register(self._at_exit)
            if self._comm.node_count > 1:
                self._channel = self._comm.lane("snapshots")

    def _close_or_keep(self, comm: Any, finish: Callable[[], None]) -> None:
        """Call `finish` and `_close`. If either fails, keep the snapshots and fail the launch."""
        self._mark_if_unsaved(comm)  # first, because the first rank that fails ends all
        try:
            try:
                finish()
            except Diverged:
                self._close(comm)  # every snapshot is sound
                raise
            self._close(comm)
        except CheckpointError as error:
            if self._newest is None or not self._is_unsaved():
                raise
            text = (
                f"{error}. The snapshot of step {self._newest.step} is kept on the nodes, on "
                f"{os.uname().nodename} in {self._directory.path}; remove the cause, then run the "
                "same command on the same nodes"
            )
            if self._comm.node_count <= 2:
                paths = shlex.join([self._directory.file(self._newest), self._shared.path])
                text += f", or there `mpitrain ckpt convert {paths}`"
            if run_dir := environment().run_dir:
                outcome.record(run_dir, outcome.Outcome(outcome.FAILED, text))
            raise SaveFailed(text) from error

    def _mark_if_unsaved(self, comm: Any) -> None:
        """Mark this node's directory if an unsaved snapshot needs the blocks in it."""
        if self._comm.local_rank != 0 or not self._is_unsaved():
            return
        is_alone = comm is not self._comm
        # Of two nodes, rank 0's has every block.
        is_spare_copy = is_alone and self._comm.rank != 0 and self._comm.node_count <= 2
        if not is_spare_copy and not fence.is_superseded():
            self._directory.mark_unsaved()

    def _close(self, comm: Any) -> None:
        """Do what `close` does, with the ranks of `comm`: all, or this one alone.

        Alone, only the first rank of each node acts, and only rank 0 saves.
        """
        is_alone = comm is not self._comm
        if is_alone and self._comm.local_rank != 0:
            return
        files = self._directory.names() if comm.local_rank == 0 else []
        names = self._list(comm, (self._token,))
        saved_step = self._find_saved_step(comm)
        if on_root(comm, fence.is_superseded, SaveFailed):
            return
        unsaved = [name for name in names if name.step > saved_step]
        if unsaved and is_alone and self._comm.rank != 0:
            return  # rank 0 may not have saved it yet
        self._save_first_intact(comm, unsaved)
        if comm.local_rank == 0:
            self._directory.remove_all(files)
        self._newest = None
        self._loaded = None

    def _find_saved_step(self, comm: Any) -> int:
        """Return the step of the newest checkpoint that stands for a snapshot. Collective."""
        ignored = self._damaged
        if self._comm.rank == 0:
            ignored = ignored | self._foreign()
        return on_root(comm, lambda: self._newest_shared(ignored), Unreadable)

    def _save_first_intact(self, comm: Any, names: list[Name]) -> None:
        """Save the first of these snapshots that is not damaged. Collective."""
        for name in names:
            try:
                self._save(Snapshot(comm, self._channel, self._directory, name))
                return
            except Damaged as error:
                lacks_other_nodes = comm.size < self._comm.size and self._comm.node_count > 1
                if lacks_other_nodes:
                    raise SaveFailed(
                        f"the snapshot of step {name.step} is newer than the last checkpoint, and "
                        "saving it needs other nodes; call close() while the ranks can communicate"
                    ) from error
                if comm.rank == 0:
                    LOG.warning("the snapshot of step %d cannot be saved: %s", name.step, error)

    def _can_communicate(self) -> bool:
        if isinstance(self._comm, ProcessGroupComm):
            with contextlib.suppress(UsageError):  # the group is destroyed
                return self._comm.group is not None
        return self._awaits_shutdown or isinstance(self._comm, Alone)

    def _is_unsaved(self) -> bool:
        return self.newest_step > self._saved

    def _needs_other_nodes(self) -> bool:
        return self._is_open and self._is_unsaved() and self._comm.node_count > 1

    def _at_shutdown(self) -> None:
        """Close before MPI ends, if saving the newest snapshot may need other nodes."""
        if self._is_failing():
            self.leave()
        elif self._needs_other_nodes():
            # A rank that exits early must not join a collective of the others' training loop.
            self._channel.all_reduce(torch.zeros(1, device="cpu"), what="exit").wait(block=True)
            with self._failing_the_exit():
                self.close()
        self._awaits_shutdown = False

    def _at_exit(self) -> None:
        """Close without communicating: the other ranks may be gone."""
        if os.getpid() != self._pid or hasattr(sys, "last_value"):
            return
        if not self._is_open:  # an earlier exit handler has closed it, too late to unregister this
            return
        if self._awaits_shutdown and self._needs_other_nodes():
            return  # `_at_shutdown` follows, unless the job has failed
        with self._failing_the_exit():
            self._close_or_keep(Alone(), self._wait)

    @contextlib.contextmanager
    def _failing_the_exit(self) -> Iterator[None]:
        """Report an error without raising it: other objects may still have snapshots to save."""
        try:
            yield
        except CheckpointError as error:
            if self._comm.local_rank == 0:
                LOG.error("the last snapshot was not saved: %s", error)
            exit_hooks.fail_at_exit()

    def _save(self, snapshot: Snapshot) -> str:
        """Write `snapshot` into the shared directory, and return its path there."""
        begun = time.monotonic()
        name = snapshot.file_name
        task = snapshot.save(self._shared, lambda path: self._pruner.before_commit(path, name))
        if self._comm.rank == 0:
            self._pruner.after_commit(name, task.step, task.size, time.monotonic() - begun)
        self.saved(task.step)
        return task.final

    def _list(self, comm: Any, tokens: tuple[str, ...]) -> list[Name]:
        """Return the snapshots on any node that continue this run or have one of these tokens."""
        found = comm.all_gather_object(self._directory.names() if comm.local_rank == 0 else ())
        loaded, token = on_root(comm, self._read_record, Unreadable)
        names = filter(None, map(parse, {name for some in found for name in some}))
        valid = (name for name in names if name.token in (token, *tokens) or str(name) == loaded)
        return sorted(valid, key=lambda name: (name.step, name.token == token, name), reverse=True)

    def _newest_shared(self, but: Iterable[str] = ()) -> int:
        ignored = {*but, *self._shared.abandoned()}
        return next((step for step, name in self._shared.checkpoints() if name not in ignored), -1)

    def _record(self, saved: int) -> None:
        loaded = self._loaded and str(self._loaded)
        text = json.dumps({"loaded": loaded, "token": self._token, "saved": saved})
        filesystem.replace_file(self._shared.file(SNAPSHOTS), text.encode(), durable=True)
        self._is_recorded = True

    def _read_record(self) -> tuple[str | None, str | None]:
        """Return the name and the token of the valid snapshots."""
        filesystem.LookupCache(self._shared.path).refresh()
        with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError):
            record = json.loads(filesystem.read_file(self._shared.file(SNAPSHOTS), 1 << 12))
            if self._newest_shared() >= record["saved"]:
                return record["loaded"], record["token"]
        return None, None


def _claim(comm: Any, shared: Directory, local: Any) -> SnapshotDirectory:
    """Return this node's directory. Raises UsageError on all ranks if a node cannot have one."""

    def root_of() -> str:
        if not isinstance(local, (str, os.PathLike)) or not os.fspath(local):
            raise UsageError(f"local={local!r}: give a directory of the node, such as '/dev/shm'")
        return os.path.realpath(local)

    host = os.uname().nodename
    places = on_all(comm, lambda: (comm.node, host, root_of()), UsageError)
    firsts = {node: place for node, *place in reversed(places)}
    name, root = firsts[comm.node]
    # Containers may have one host name and one directory.
    if twins := sum(place == [name, root] for node, place in firsts.items() if node < comm.node):
        name += f"+{twins}"
    run = hashlib.sha256(os.fsencode(os.path.realpath(shared.path))).hexdigest()[:12]
    directory = SnapshotDirectory(root, comm.broadcast_object(run), name)
    if comm.rank == 0 and launch.job_id():
        roots = [root for _, root in firsts.values()]
        cleanup.record_snapshot_roots(launch.launched(), launch.job_id(), roots)

    def claim() -> None:
        try:
            if comm.local_rank == 0:
                directory.claim()
        except OSError as error:
            raise UsageError(
                f"local={root!r} cannot be used on {host}: {described(error)}; give a "
                "directory that you can write to"
            ) from None

    on_all(comm, claim, UsageError)
    return directory
