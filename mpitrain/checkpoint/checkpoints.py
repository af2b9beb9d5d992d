"""`Checkpoints`, which a training program holds. Its methods list the phases of a save and a load.

    contents/parts.py   the arguments of a call, as one record
    save.py             reads them, compares the ranks, and writes the file
    find.py, load.py    choose and verify a checkpoint, and load it
    bookkeeping.py      on rank 0, which checkpoints in the directory continue this run

`utils/checkpointable.py` declares what is asked of the objects.
"""

from __future__ import annotations

import importlib.util
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Literal

from torch.nn import Module

from mpitrain import trace
from mpitrain.checkpoint import inexact, load, ranks, save
from mpitrain.checkpoint.agree import on_root
from mpitrain.checkpoint.bookkeeping import Bookkeeper
from mpitrain.checkpoint.contents import differing, divided, dtensors, streams
from mpitrain.checkpoint.contents.hyperparameters import Hyperparameters
from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.checkpoint.contents.save_check import find_refusals, watch_optimizers
from mpitrain.checkpoint.contents.state import RankState
from mpitrain.checkpoint.contents.training_state import TrainingState
from mpitrain.checkpoint.find import Finder, Found
from mpitrain.checkpoint.format.layout import file_name
from mpitrain.checkpoint.lone_resume import LoneResume
from mpitrain.checkpoint.reading.opening import Index, Lister
from mpitrain.checkpoint.snapshots.snapshots import Snapshots, is_failure
from mpitrain.checkpoint.storage import access
from mpitrain.checkpoint.storage.claims import Claims
from mpitrain.checkpoint.storage.directory import LOG, Directory
from mpitrain.checkpoint.storage.prune import Pruner
from mpitrain.checkpoint.storage.removal import Removal
from mpitrain.checkpoint.storage.retention import OF_DIRECTORY
from mpitrain.checkpoint.writing import collective
from mpitrain.checkpoint.writing.background import Background
from mpitrain.checkpoint.writing.job import Job
from mpitrain.config import check_choice
from mpitrain.errors import (
    Broken,
    Disagreement,
    Diverged,
    PeerFailed,
    SaveFailed,
    Timeout,
    Unreadable,
    UsageError,
)
from mpitrain.runtime import handled, launch, steps
from mpitrain.utils import filesystem
from mpitrain.utils.checkpointable import HasStateDict, checkpointable, traits_of
from mpitrain.utils.dtensors import reshard
from mpitrain.utils.protocols import Group
from mpitrain.utils.refusals import refuse

LOGGED_WAIT = 0.1  # seconds of waiting for an earlier save

type Schedulers = HasStateDict | Sequence[HasStateDict] | Literal[False] | None
type Scaler = HasStateDict | Literal[False] | None


class Checkpoints:
    """Manage a run's checkpoints. The constructor and all methods but `add_stream` are collective.

    Use it in a `with` block, or call `close()`. All ranks raise the same errors.

    An old checkpoint is removed only after a newer one has been read back and verified. That costs
    one read of a checkpoint for every `keep` saves.

    A run deletes only the checkpoints that it has saved, in this start or an earlier one, and those
    of a directory that it has resumed from. Its first save moves any others to `other-run-*`.

    Args:
        directory: A directory that all ranks share. Created if missing.
        keep: How many to keep, or None for all. Default: as in the directory's last save, or 3.
            Pinned ones stay, the two newest valid ones, and the newest with an optimizer.
        mode: "shared" (one file), "sharded" (one per rank, which avoids lock contention) or
            "collective" (one file, through parallel HDF5).
        comm: The ranks, as for `Sampler`. Under torchrun each process works alone by default,
            until it passes DTensors, a method's state or the optimizer of such a method. From then
            on all ranks of torch's default group take part, as they always do in `should_stop`.
            Until then, `load` refuses to give a rank what was another's own.
        keep_every: Pin every step that is a multiple of this.
        coherent: Whether several nodes can safely write one file; if not, as on NFS, rank 0 writes
            alone. Default: True on Lustre, GPFS, local file systems and a single node.
        local: A directory in each node's memory or on its disk, such as "/dev/shm", for `snapshot`.
            It may differ between nodes. With it all ranks take part, under torchrun too.
        keep_divided: With `between="nodes"`, True saves host memory: each rank keeps only its share
            of the method's state after a save or a load, also in its own `state_dict()`.
            `LeanDiLoCo` always does.

    Attributes:
        waited (float): Seconds spent waiting for earlier saves; if it grows, save less often.

    Raises:
        UsageError: If the directory cannot be created or is not visible to every rank, or if a node
            cannot write to `local`. A read-only directory can be loaded from.

    Saving in the background:
        The writers outlive killed ranks, except under `--max-restarts`, but not a killed batch job.
        If they fail, and no `save`, `load` or `close` follows, the program exits with code 1. A
        save of a lower step than the directory holds, other than 0, blocks. A writer that makes no
        progress is reported after MPITRAIN_WARN_AFTER, and fails the save after the timeout.

    Saving a diverged state:
        NaN is refused in the state of optimizers and methods, and in the parameters that require
        gradients or have optimizer state, also of modules in `state`. A wholly frozen `model`
        without an optimizer counts as trained. Buffers and infinities do not count.

    Types that are saved:
        Numbers, strings, enums, the standard containers and their subclasses keep their type.
        Tensors in `extra` and `state` load on the CPU. A subclass of Tensor loads as a plain
        tensor, unless it is a `Parameter` or quantized.

        A module's state dict may hold functions, classes, or modules without tensors. Each is
        saved and exported as a placeholder text. `load` puts the program's own value in its
        place, or None.

    Saving quantized tensors:
        A tensor subclass is saved as the inner tensors that its `__tensor_flatten__` names,
        and exported under names such as `weight.scale`. A wrapper of one plain tensor, such as
        a float8 all-gather weight, is saved as that tensor. Under FSDP2, each rank copies its
        quantized shards to host memory. They load on any number of replicas.

    Saving DTensors:
        Only `model` and `optimizer` may hold them, with `Shard` and `Replicate` placements.
        `blocking=False` and `mode="collective"` copy the rank's share of them. They have not
        been tested with `mode="collective"`.

    Saving tensors that differ between ranks:
        To find them, each rank reads its buffers and parameters once. If you pass the
        `DistributedOptimizer` or DDP model that keeps the ranks equal, and the trained
        parameters and optimizer state exceed 1 MiB, those are sampled instead. The sample has
        1024 elements of each tensor, and one of each row of the model's matrices. Plain numbers
        in the optimizer, and replicas within a DTensor's mesh, are not compared.

        Rank 0 warns if a parameter differs that training should keep equal. It also warns if
        most parameters differ and the optimizer has no state for the others, because nothing
        shared is then known to be trained.

    Saving a ZeroRedundancyOptimizer:
        Its checkpoint also loads into the plain optimizer. To save from one rank alone, first
        call `consolidate_state_dict(to=rank)` on all ranks. Without that call, the save waits
        for the other ranks until torch's timeout. The save raises if the optimizer's step
        counts show that the consolidated state is stale; SGD has no such counts.

        The first save of a consolidated state waits 5 s to learn whether the other ranks save
        too. A rank that comes later gets a `UsageError`. So if all ranks save, do not
        consolidate.

    Loading in a new run:
        If there is no checkpoint, rank 0 warns of values that `save` would refuse. It looks for
        them in modules, torch's schedulers, dicts and optimizer groups. It calls no other object's
        `state_dict()`, because that could change the run.

    Loading with changed settings:
        A setting is edited if an object has another value at its first `load` than it had when
        the saved run began. If that run never called `load`, the checkpoint may not tell an edit
        from a value that training has moved. The saved value then stays; with
        `keep_settings=True`, a warning says which is used. Options that need more state, such
        as `amsgrad`, cannot be added. The learning rate continues like this:

        - A changed scheduler of torch is stepped from its start to the saved position.
        - A changed function of `LambdaLR` applies. A rate that was set by hand stays until
          the scheduler's next step, unless `keep_settings=True`.
        - A schedule that now ends before the saved position is a `Mismatch`.
        - A changed function of `MultiplicativeLR` continues from the saved rate. A warning
          names the rate that the whole new schedule would have reached.
        - Under `ReduceLROnPlateau`, the rate changes in proportion to the new initial rate.
        - With any other scheduler, or several on one optimizer, set the rate yourself.

    Loading compiled models, or through hooks:
        `torch.compile` and activation checkpointing may be switched on or off between runs.
        If you load only the model, replicas with equal weights all get the BatchNorm statistics
        of rank 0.

        A module with load hooks needs memory for a copy of its state. If its hooks skip or
        change saved parameters, `load` puts the saved values back. Their changes to names,
        shapes, buffers and extra state stay. Rank 0 warns in both cases, unless the module is
        migrating from another `_version`. To fine-tune through such hooks, give the module's
        `load_state_dict` an export.

    Loading quantized and sharded state:
        bitsandbytes cannot load all of its double quantization. Start from the same pretrained
        weights as the saved run, or `load` warns.

        Quantized optimizer state is rebuilt by the `__tensor_unflatten__` of its class. That
        class must be imported, and must need only plain values. Otherwise the first step after
        the load raises `UsageError`.

        Optimizer state of another shape than its DTensor parameter loads as a plain tensor,
        unless the optimizer already holds a DTensor there.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        keep: int | str | None = OF_DIRECTORY,
        mode: str = "shared",
        comm: Any = None,
        keep_every: int | None = None,
        coherent: bool | None = None,
        local: str | os.PathLike[str] | None = None,
        keep_divided: bool = False,
    ) -> None:
        _check_options(keep, keep_every, coherent, keep_divided)
        self.mode = check_choice("mode", mode, save.MODES)
        self.waited = 0.0
        self._retention = keep, keep_every
        self._coherent = coherent
        self._keep_divided = keep_divided
        self._streams: dict[str, streams.RandomStream] = {}
        self._dropped: frozenset[str] = frozenset()  # see `Parts`
        self._step = 0  # of the last load, save or snapshot
        self._has_written = False  # since the last load; step 0 does not count
        self._warned_of_differing = False
        self._warned_of_blocking = False

        self._ranks = ranks.CheckpointRanks(comm, together=local is not None)
        if mode == "collective":
            collective.refuse(self._comm)
        self._directory = Directory(directory)
        self._is_created = self._comm.rank == 0 and not os.path.exists(self._directory.path)
        self._claims = Claims(self._directory)
        if self._comm.rank == 0:
            self._claims.begin()
        self._removal = Removal()
        self._pruner = Pruner(
            self._directory, keep, keep_every, self._removal, self._removal.run, self._claims
        )
        self._finder = Finder(self._directory, Lister())
        self._bookkeeper = Bookkeeper(self._directory, self._claims, self._pruner, self._finder)
        self._background = Background(self._comm.timeout)
        self._single_writer = False
        self._choose_writers()
        self._snapshots = self._open_snapshots(local)
        if self._comm.rank == 0 and not (self._snapshots and self._snapshots.exist()):
            self._finder.open_newest_ahead()

    @property
    def skipped(self) -> list[tuple[str, str]]:
        """The `(name, reason)` of each unsound checkpoint that the last `load` skipped."""
        return self._finder.skipped

    @property
    def ranks(self) -> int:
        """The number of ranks that save together."""
        return self._comm.size

    def add_stream(self, name: str, generator: Any) -> None:
        """Include a random generator in later saves and loads. Local.

        Args:
            name: A unique name. The state is stored as /rng/NAME.
            generator: A `torch.Generator`, `numpy.random.Generator` or `random.Random`, of the same
                type on all ranks. A rank that is new after a resume is seeded from another's state.
        """
        self._streams[name] = streams.stream(name, generator, self._streams)

    # -- saving ----------------------------------------------------------------------------------

    @trace.spanned("checkpoint")
    @handled.noting
    def save(
        self,
        step: int,
        model: Module | None = None,
        optimizer: Any = None,
        scheduler: Schedulers = None,
        scaler: Scaler = None,
        data: HasStateDict | None = None,
        extra: dict[Any, Any] | None = None,
        blocking: bool = True,
        state: Mapping[str, Any] | None = None,
    ) -> str:
        """Save the training state and all ranks' random generators, and return the file's path.

        Each rank writes a share of the parameters and optimizer state. Rank 0 reads the first
        checkpoint back, and removes old ones in the background. The class lists special cases.

        Args:
            step: The number of completed steps.
            model: A module, wrapped or not. DTensors, as of FSDP2, are stored as whole tensors,
                which no rank has to hold. Other tensors are saved per rank if the ranks differ.
            optimizer: The model's torch optimizer or `DistributedOptimizer`, or a list of them.
            scheduler: Any object with `state_dict` and `load_state_dict`, from rank 0, or a list.
            scaler: A GradScaler. Taken from rank 0.
            data: A `Sampler`, `Loop` or stateful stream. Saved per rank.
            extra: Numbers, strings, tensors and arrays in nested dicts and lists, from rank 0.
            blocking: If False, return after copying the state, and write in background processes.
                The next `save`, `load`, `wait` or `close` waits for them and raises their errors.
                Not with `mode="collective"`.
            state: Further stateful objects or dicts by name, as in `{"ema": ema}`. Saved per rank.
                One with `collective_state = True`, as from `register_compression`, is stored once:
                all ranks call its `full_state_dict()` before model and optimizer are read.
                A method that is registered on `model` is saved with the optimizer, unasked.

        Raises:
            Diverged: If a trained parameter or its optimizer state holds NaN. The file is then the
                only one in the subfolder `diverged`, and replaces or removes no checkpoint.
            UsageError: If a value cannot be stored, or, once the file is written, if it is known
                not to resume exactly.
            Disagreement: If the ranks differ in the step, or in names or shapes.
            SaveFailed: If writing fails, another running job saves in the directory, or the step
                has a checkpoint with more parts. Older checkpoints stay intact.
        """
        _check_step(step)
        steps.note_step(step)
        if not blocking and self.mode == "collective":
            raise UsageError(
                "blocking=False cannot be used with mode='collective', because the background "
                "writer processes have no MPI; use mode='shared'"
            )
        parts = self._begin_call(Parts.of(model, optimizer, scheduler, scaler, data, extra, state))
        parts = parts.with_methods_to_save(self._comm.size)
        if not launch.is_measuring():
            with self._refusing_inexact(step), self._keeping_sound_snapshot():
                self._save(step, parts, blocking)
            checkpointable(parts.data).check_saved(self._wait_for_background)
        return self._directory.file(file_name(step))

    def _save(self, step: int, parts: Parts, blocking: bool) -> None:
        started = time.monotonic()
        self._wait_for_background()
        if self._directory.read_only:
            self._choose_writers(required=True)
        on_root(self._comm, lambda: self._bookkeeper.begin_save(step, parts), SaveFailed)
        in_background = not blocking and self._can_hand_over(parts.model)

        state = self._agree_on_state(step, parts)
        job = self._plan_file(step, state, in_background)
        if in_background:
            self._hand_over(job, state, parts)
            self._continue_at(step)
        else:
            self._write_file(job, state)
            self._continue_at(step)
            self._record_and_prune(job, parts, seconds=time.monotonic() - started)
        self._restore_pieces(parts)

    def _agree_on_state(self, step: int, parts: Parts) -> RankState:
        state = save.agree_on_state(self._comm, step, parts)
        if state.differing and self._comm.rank == 0 and not self._warned_of_differing:
            self._warned_of_differing = differing.report(
                state.differing, parts.model, parts.optimizer, self._comm.size
            )
        return state

    def _plan_file(self, step: int, state: RankState, in_background: bool) -> Job:
        background = self._background if in_background else None
        return save.plan_file(
            self._comm, self._directory, step, state, self.mode, self._single_writer, background
        )

    def _write_file(self, job: Job, state: RankState) -> None:
        def read_back_and_claim(path: str) -> None:
            self._pruner.before_commit(path, job.name)

        save.write_file(self._comm, job, state, before_rename=read_back_and_claim)

    def _hand_over(self, job: Job, state: RankState, parts: Parts) -> None:
        pruning = {
            "keep": self._retention,
            "standing": self._claims.standing,
            "parts": parts.labels,
        }
        save.hand_over(self._comm, job, state, self._background, pruning)

    def _continue_at(self, step: int) -> None:
        """Abandon later checkpoints and snapshots, once `step` is written. Collective."""
        if step == 0:  # a program may save its initial state at every start, before it loads
            return
        later = on_root(self._comm, lambda: self._bookkeeper.find_later(step), SaveFailed)
        if later:
            self._wait_for_background()  # the save may still fail
            if self._comm.rank == 0:
                self._bookkeeper.abandon_later(step)
        if self._snapshots and (later or step < self._step):
            self._snapshots.set_back(step)
        self._step, self._has_written = step, True

    def _record_and_prune(self, job: Job, parts: Parts, seconds: float) -> None:
        self._comm.note_step(job.step, saved=True)
        if self._comm.rank == 0:
            with self._comm.announce("removing old checkpoints"):
                self._pruner.after_commit(job.name, job.step, job.size, seconds, parts.labels)
        if self._snapshots:
            self._snapshots.saved(job.step)

    def _can_hand_over(self, model: Module | None) -> bool:
        """Return False, with a warning, if rank 0 would have to copy all of a sharded state."""
        if not (self._single_writer and self._comm.size > 1 and dtensors.is_sharded(model)):
            return True
        if self._comm.rank == 0 and not self._warned_of_blocking:
            self._warned_of_blocking = True
            LOG.warning(
                "save(blocking=False) blocks: rank 0 alone writes to %s, and would have to copy "
                "the shards of all ranks; use mode='sharded'",
                self._directory.path,
            )
        return False

    @contextmanager
    def _refusing_inexact(self, step: int) -> Iterator[None]:
        """Raise after the block if what it has saved is known not to resume exactly."""
        with inexact.collecting() as faults:
            yield
        if faults:
            self._wait_for_background()
            refuse(inexact.CASE, f"step {step} is saved, but {faults[0]}")

    # -- snapshots -------------------------------------------------------------------------------

    @trace.spanned("checkpoint")
    @handled.noting
    def snapshot(
        self,
        step: int,
        model: Module | None = None,
        optimizer: Any = None,
        scheduler: Schedulers = None,
        scaler: Scaler = None,
        data: HasStateDict | None = None,
        extra: dict[Any, Any] | None = None,
        state: Mapping[str, Any] | None = None,
    ) -> str | None:
        """Write the training state to `local` on every node, for a restart within this job.

        `step`, `model`, `optimizer`, `scheduler`, `scaler`, `data`, `extra` and `state` are as in
        `save`. Like it, this ends a round of local steps. A node keeps two snapshots, and the next
        node a copy of its per-rank state and DTensor shards. If a node cannot write, rank 0 warns
        and training continues.

        A snapshot averages the residuals and gathers the optimizer state of `schedule="dear"`, as a
        save does. If a part of the newest snapshot is lost, `load` takes the one before, or the
        checkpoint. It ignores the snapshots of another `mpitrain launch`, unless their final save
        failed: see `close`.

        A node needs room for two copies of the replicated state, and up to four of its ranks' own
        state and shards. After a change of mesh, it needs room for the new shards too. During the
        call, a rank may also copy its shards, and up to 1 GiB of rank 0's other state.

        Returns:
            The path of this node's file, or None if it was not written or the snapshot is dropped.

        Raises:
            UsageError: If there is no `local`, or a value cannot be stored.
            Disagreement: If the ranks differ in the step, or in names or shapes.
            Diverged: As `save` does. The snapshot before it is then saved as a checkpoint.
            SaveFailed: If the launcher has replaced these ranks by those of a new attempt, or
                another running job saves in the directory.
        """
        if launch.is_measuring():
            return None
        if self._snapshots is None:
            raise UsageError(
                "snapshot() needs a directory on each node: give Checkpoints local='/dev/shm', or "
                "call save()"
            )
        _check_step(step)
        steps.note_step(step)
        parts = self._begin_call(Parts.of(model, optimizer, scheduler, scaler, data, extra, state))
        parts = parts.with_methods_to_save(self._comm.size)
        with self._refusing_inexact(step), self._keeping_sound_snapshot():
            return self._snapshot(self._snapshots, step, parts)

    def _snapshot(self, snapshots: Snapshots, step: int, parts: Parts) -> str | None:
        is_first = step > 0 and not self._has_written
        if is_first:  # later ones spare the shared file system
            on_root(self._comm, lambda: self._bookkeeper.begin_snapshots(step, parts), SaveFailed)
        try:
            path = snapshots.take(step, partial(self._agree_on_state, step, parts))
            has_diverged = False
        except Diverged:
            path, has_diverged = None, True
        if has_diverged:  # a save keeps the state for debugging, and raises with the whole message
            self._save(step, parts, blocking=True)
            return None
        self._restore_pieces(parts)
        if snapshots.newest_step == step:  # it was not dropped
            self._continue_from_snapshot(snapshots, step, is_first)
        self._comm.note_step(step, saved=True)  # for the status page only
        return path

    def _continue_from_snapshot(self, snapshots: Snapshots, step: int, is_first: bool) -> None:
        has_gone_back = step < self._step
        if has_gone_back:
            self._wait_for_background()
        if is_first:
            move_other_runs_aside = partial(self._claims.clear_others, file_name(step))
            if on_root(self._comm, move_other_runs_aside, SaveFailed):
                snapshots.set_back(step)
        if has_gone_back or is_first:
            self._continue_at(step)
        self._step = step or self._step

    def _open_snapshots(self, local: str | os.PathLike[str] | None) -> Snapshots | None:
        if local is None or launch.is_measuring():
            return None
        return Snapshots(
            self._comm,
            self._directory,
            self._pruner,
            local,
            finish=self._wait_for_background,
            wait=self._background.abandon,
            foreign=self._claims.protected,
        )

    @contextmanager
    def _keeping_sound_snapshot(self) -> Iterator[None]:
        """At a divergence, save the newest snapshot: no restart follows that could load it."""
        try:
            yield
        except Diverged:
            if self._snapshots:
                self._snapshots.save_newest()
            raise

    # -- loading ---------------------------------------------------------------------------------

    def load(
        self,
        model: Module | None = None,
        optimizer: Any = None,
        scheduler: Schedulers = None,
        scaler: Scaler = None,
        data: HasStateDict | None = None,
        extra: dict[Any, Any] | None = None,
        verify: bool = True,
        state: Mapping[str, Any] | None = None,
        keep_settings: bool | None = None,
        step: int | None = None,
        required: bool = False,
    ) -> int:
        """Load the newest sound checkpoint in place, and return its step, or 0 if there is none.

        `model`, `optimizer`, `scheduler`, `scaler`, `data` and `state` are as in `save`, and the
        number of ranks may differ. With `local`, a complete snapshot is loaded if it is newer.
        The random generators are restored, which replaces earlier seeds, if you pass an optimizer
        (also in `state`), a scheduler, a scaler or `data`. The class describes the special cases.

        Args:
            extra: A dict to update with the saved values.
            verify: If False, skip the extra read that finds corruption, and NaN in older files.
            keep_settings: By default, the settings of optimizers and schedulers that you have
                edited apply, and the new schedule continues at the saved step. False takes the
                checkpoint's. True also takes the program's where no edit can be proved.
            step: Load this step, even if it holds NaN. An automatic restart of a job that has
                resumed from it continues from that job's newest save.
            required: If True, raise where 0 would be returned for lack of a checkpoint.

        Raises:
            UsageError: If there is no checkpoint of `step`, or none at all and one is `required`.
            Damaged: If all checkpoints are damaged; `Diverged` if the newest of them holds NaN.
            Mismatch: If an object or the format does not match, or `optimizer` lacks its saved
                scheduler or scaler; pass False to drop one. The message says what was modified.
            Unreadable: If a resource limit, a permission or an I/O error prevents reading. No older
                checkpoint is tried then, because the newest may be intact.
        """
        _check_load_options(keep_settings, step, required)
        parts = self._begin_call(Parts.of(model, optimizer, scheduler, scaler, data, extra, state))
        self.wait()
        return self._load(parts, step, verify, keep_settings, required)

    def _load(
        self,
        parts: Parts,
        step: int | None,
        verify: bool,
        keep_settings: bool | None,
        required: bool,
    ) -> int:
        training = TrainingState(parts)
        checkpointable(parts.data).follow_training(training, parts.scheduler)
        lone_resume = LoneResume(self._directory, parts, self._ranks.works_alone)

        found = self._find(parts, step, verify)
        if found is None:
            self._begin_new_run(parts, step, required)
            return 0

        if parts.is_resumable:
            parts = load.with_saved_methods(self._comm, found.index, parts)
        self._set_step(found.index.step, parts)
        with lone_resume.loading(found.index, parts):
            self._load_and_keep_settings(found.index, parts, keep_settings)
        training.loaded()
        watch_optimizers(parts)
        self._record_load(found, parts, step)
        return found.index.step

    def _find(self, parts: Parts, named_step: int | None, verify: bool) -> Found | None:
        choose_step = partial(self._claims.begin_load, named_step, parts.is_resumable)
        step, passed_over = on_root(self._comm, choose_step, Unreadable)
        return self._finder.find(self._comm, parts, verify, self._snapshots, step, passed_over)

    def _begin_new_run(self, parts: Parts, named_step: int | None, required: bool) -> None:
        if required:
            self._refuse_empty_directory()
        self._set_step(0, parts)
        with self._comm.announce("a checkpoint"):
            Hyperparameters(parts.optimizer, [parts.scheduler], parts.state).remember()
        watch_optimizers(parts)
        refusals = list(find_refusals(parts))  # on all ranks, because it calls their objects
        if self._comm.rank == 0:
            for refusal in refusals:
                LOG.warning("save() will refuse these objects: %s", refusal)
            self._bookkeeper.note_new_run(parts, named_step)

    def _refuse_empty_directory(self) -> None:
        if self._is_created:  # leave no directory behind for a mistyped name
            with suppress(OSError):
                os.rmdir(self._directory.path)
        self._directory.read_only = True  # a save creates it again
        raise UsageError(
            f"there is no checkpoint in {self._directory.path}, and required=True: give the "
            "directory that holds the files step-*.h5"
        )

    def _set_step(self, step: int, parts: Parts) -> None:
        self._step, self._has_written = step, False
        if parts.optimizer is not None or steps.current() is None:
            steps.note_loaded(step)

    def _load_and_keep_settings(self, index: Index, parts: Parts, keep: bool | None) -> None:
        """Load the file, and then put back the settings that the program has edited."""
        with self._comm.announce("a checkpoint"):
            settings = Hyperparameters(parts.optimizer, [parts.scheduler], parts.state)
        saved_settings = load.load_parts(self._comm, index, parts)
        self._restore_pieces(parts)
        with self._comm.announce("a checkpoint"):
            settings.resolve(saved_settings, keep, warns=self._comm.rank == 0)

    def _record_load(self, found: Found, parts: Parts, named_step: int | None) -> None:
        if parts.optimizer is not None:
            self._comm.note_step(found.index.step, saved=True)
        if self._comm.rank == 0:
            self._bookkeeper.note_load(found, parts, named_step, self._comm.size)

    # -- waiting and closing ---------------------------------------------------------------------

    @handled.noting
    def wait(self) -> None:
        """Wait for a background save and the removal of old checkpoints.

        The next `save`, `load` or `close` does that too.

        Raises:
            SaveFailed: If that save has failed; `Diverged` if its state holds NaN.
        """
        with self._keeping_sound_snapshot():
            self._wait_for_background()

    @handled.noting
    def close(self) -> None:
        """Wait for a background save, and remove the snapshots.

        A snapshot that is newer than every checkpoint is first saved as one. During an exception or
        a failing exit, in a `with`, `finally` or `except` block, the snapshots stay for a restart.
        A normal exit of the program has the effect of this call.

        If the final save of a snapshot fails, a later start on the same nodes loads the snapshot,
        unless the site has cleared the nodes or you remove `snapshots.json`. With one or two nodes,
        `mpitrain ckpt convert` can also copy it; with more, each node's file has holes.

        After a crash, `mpitrain launch` removes the snapshots, unsaved, when its last attempt ends.
        Later jobs remove what a killed launcher has left.

        Raises:
            SaveFailed: If either save fails. The snapshots then stay, also after the launch.
        """
        try:
            if self._snapshots:
                self._snapshots.close()
            self._wait_for_background()
        finally:
            self._background.close()
            self._claims.release()

    def __enter__(self) -> Checkpoints:
        return self

    def __exit__(
        self, _kind: object = None, error: BaseException | None = None, _traceback: object = None
    ) -> None:
        if not is_failure(error):
            self.close()
            return
        if self._snapshots:
            self._snapshots.leave()
        # If the error is this rank's only, the others do not come. That must not hide the error.
        with suppress(Disagreement, Timeout, PeerFailed, Broken):
            self.close()

    # -- in every call ---------------------------------------------------------------------------

    @property
    def _comm(self) -> Group:
        return self._ranks.comm

    def _begin_call(self, parts: Parts) -> Parts:
        """Reshard the model, and join torch's other ranks if needed; return the whole record."""
        for item in parts.optimizer, *parts.state.values():
            if traits_of(item).asynchronous:  # other ranks' steps wait for this one until then
                checkpointable(item).finish_updates()
        self._dropped |= parts.dropped
        reshard(parts.model)
        self._claims.rank = ranks.own_rank()
        if self._ranks.must_join(parts):
            self._wait_for_background()
            self._ranks.join(parts, self._directory.path)
            self._choose_writers()
        elif not self._has_written:
            self._ranks.check_all_call(self._directory.path)
        return replace(parts, streams=self._streams, dropped=self._dropped)

    def _choose_writers(self, required: bool = False) -> None:
        """Check the directory on all ranks, and decide whether rank 0 writes alone."""
        if launch.is_measuring():
            self._directory.read_only = True
            return
        try:
            file_systems = access.probe(self._comm, self._directory)
        except SaveFailed as error:
            if required:
                raise
            if self._comm.rank == 0:
                log = LOG.info if self._directory.checkpoints() else LOG.warning
                log("only load() will work: %s", error)
            self._directory.read_only = True
            return
        self._directory.read_only = False
        coherent = self._coherent
        if coherent is None:
            coherent = filesystem.is_coherent(file_systems, self._comm.node_count)
        self._single_writer = not coherent and self.mode != "sharded"

    def _wait_for_background(self) -> None:
        """Wait for the pruning and the save that are in flight; raise its error on all ranks."""
        with self._comm.announce("removing old checkpoints"):
            self._removal.wait()
        job = self._background.job
        if job is None:
            return
        started = time.monotonic()
        error = self._background.wait(self._comm)
        seconds = time.monotonic() - started
        self.waited += seconds
        if seconds > LOGGED_WAIT:
            LOG.info("waited %.1f s for the save of step %d", seconds, job.step)
        if error:
            raise error
        if self._comm.rank == 0:
            self._pruner.trust(job.name)
        if self._snapshots:
            self._snapshots.saved(job.step)

    def _restore_pieces(self, parts: Parts) -> None:
        if not self._keep_divided:
            objects = parts.optimizer, *(parts.state[key] for key in sorted(parts.state))
            divided.restore_pieces(objects, self._comm.size)


def _check_options(
    keep: object, keep_every: object, coherent: object, keep_divided: object
) -> None:
    _check_flag("keep_divided", keep_divided)
    if coherent is not None and type(coherent) is not bool:
        raise UsageError(
            f"coherent={coherent!r}: give True, False, or None to decide by the type of the file "
            "system"
        )
    if keep != OF_DIRECTORY:
        _check_count("keep", keep)
    _check_count("keep_every", keep_every)
    if importlib.util.find_spec("h5py") is None:
        raise UsageError("checkpoints are HDF5 files, and h5py is not installed: pip install h5py")


def _check_load_options(keep_settings: object, step: object, required: object) -> None:
    if keep_settings is not None and type(keep_settings) is not bool:
        raise UsageError(f"keep_settings={keep_settings!r}: give True, False or None")
    _check_flag("required", required)
    if step is not None:
        _check_step(step)


def _check_flag(name: str, value: object) -> None:
    if type(value) is not bool:
        raise UsageError(f"{name}={value!r}: give True or False")


def _check_count(name: str, value: object) -> None:
    if value is not None and (type(value) is not int or value < 1):
        raise UsageError(f"{name}={value!r}: give an integer, at least 1, or None")


def _check_step(step: object) -> None:
    if type(step) is not int or not 0 <= step < 10**18:
        raise UsageError(f"step={step!r}: give an integer, at least 0")
