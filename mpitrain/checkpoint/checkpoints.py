"""Checkpoints: the object a training program holds. The work is in `save`, `load` and `prune`."""

import contextlib
import importlib.util
import os
import time
from functools import partial

from mpitrain import trace
from mpitrain.checkpoint import inexact, ranks
from mpitrain.checkpoint.agree import on_all, on_root
from mpitrain.checkpoint.contents import arguments, divided, dtensors, methods, streams, trained
from mpitrain.checkpoint.contents.hyperparameters import Hyperparameters
from mpitrain.checkpoint.contents.save_check import find_refusals, watch_optimizers
from mpitrain.checkpoint.contents.training_state import TrainingState
from mpitrain.checkpoint.format.layout import file_name
from mpitrain.checkpoint.load import (
    is_resume,
    load_parts,
    newest_sound,
    open_verified,
    with_methods,
)
from mpitrain.checkpoint.lone_resume import LoneResume
from mpitrain.checkpoint.reading.opening import Lister
from mpitrain.checkpoint.save import MODES, begin, sources
from mpitrain.checkpoint.save import save as save_now
from mpitrain.checkpoint.snapshots.snapshots import Snapshots, is_failure
from mpitrain.checkpoint.storage import fence
from mpitrain.checkpoint.storage.claims import Claims
from mpitrain.checkpoint.storage.directory import LOG, Directory
from mpitrain.checkpoint.storage.prune import Pruner
from mpitrain.checkpoint.storage.removal import Removal
from mpitrain.checkpoint.storage.retention import OF_DIRECTORY
from mpitrain.checkpoint.writing import collective, exchange
from mpitrain.checkpoint.writing.background import Background
from mpitrain.checkpoint.writing.gather import Gather
from mpitrain.comm.alone import Alone
from mpitrain.comm.process_group import comm_of
from mpitrain.config import check_choice, environment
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
from mpitrain.runtime.preemption import outcome, resumes
from mpitrain.utils import filesystem
from mpitrain.utils.checkpointable import checkpointable
from mpitrain.utils.dtensors import reshard
from mpitrain.utils.refusals import refuse

SLOW = 0.1  # seconds of waiting for an earlier save that are logged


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
        skipped (list): `(name, reason)` of each unsound checkpoint that the last `load` skipped.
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

    def __init__(self, directory, keep=OF_DIRECTORY, mode="shared", comm=None, keep_every=None,
                 coherent=None, local=None, keep_divided=False):
        self._keep_divided = _checked_flag("keep_divided", keep_divided)
        if coherent is not None and type(coherent) is not bool:
            raise UsageError(f"coherent={coherent!r}: give True, False, or None to decide by the "
                             "type of the file system")
        for option, value in (("keep", 1 if keep == OF_DIRECTORY else keep),
                              ("keep_every", keep_every)):
            if value is not None and (type(value) is not int or value < 1):
                raise UsageError(f"{option}={value!r}: give an integer, at least 1, or None")
        if importlib.util.find_spec("h5py") is None:
            raise UsageError("checkpoints are HDF5 files, and h5py is not installed: pip install "
                             "h5py")
        self.mode = check_choice("mode", mode, MODES)
        self._comm = ranks.find(comm, together=local is not None)
        self._may_join = comm is None and local is None and isinstance(self._comm, Alone)
        self._may_be_alone = False  # it has joined torchrun's ranks for a method that is not passed
        if mode == "collective":
            collective.refuse(self._comm)
        self._directory = Directory(directory)
        self._is_created = self._comm.rank == 0 and not os.path.exists(self._directory.path)
        self._keep = keep, keep_every
        self._removal = Removal()
        self._claims = Claims(self._directory)
        if self._comm.rank == 0:
            self._claims.begin()
        self._pruner = Pruner(self._directory, *self._keep, remove=self._removal,
                              defer=self._removal.run, claims=self._claims)
        self._background = Background(self._comm.timeout)
        self._streams = {}  # name -> of generators that belong to the program
        self._lister = Lister()
        self.skipped = []
        self.waited = 0.0
        self._gone_back_to = None  # the step that a resume has named, until the next save
        self._dropped = set()  # the parts that the program has set to False
        self._step = 0        # of the last load, save or snapshot
        self._has_written = False  # since the last load; step 0 does not count
        self._differing = []  # tensors that differ between ranks, of which a warning has told
        self._warned_of_blocking = False
        self._coherent = coherent
        self._choose_writers()
        self._snapshots = None if local is None or launch.is_measuring() else Snapshots(
            self._comm, self._directory, self._pruner, local, self._finish,
            self._background.abandon, self._claims.protected)
        there = self._directory.checkpoints() if self._comm.rank == 0 else ()
        if there and not (self._snapshots and self._snapshots.exist()):
            self._lister.start(self._directory.file(there[0][1]))  # it may be asked for

    @trace.spanned("checkpoint")
    @handled.noting
    def save(self, step, model=None, optimizer=None, scheduler=None, scaler=None, data=None,
             extra=None, blocking=True, state=None):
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
                The next `save`, `load` or `close` waits for them and raises their errors.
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
            raise UsageError("blocking=False cannot be used with mode='collective', because the "
                             "background writer processes have no MPI; use mode='shared'")
        parts = self._parts_to_save(model, optimizer, scheduler, scaler, data, extra, state)
        if not launch.is_measuring():
            with self._refusing_inexact(step), self._keeping_sound_snapshot():
                self._save(step, parts, blocking)
            checkpointable(parts["data"]).check_saved(self._finish)
        return self._directory.file(file_name(step))

    def _save(self, step, parts, blocking):
        begun = time.monotonic()
        self._finish()
        if self._directory.read_only:
            self._choose_writers(required=True)
        labels = arguments.labels_of(parts)
        on_root(self._comm, lambda: self._begin_save(step, parts, labels), SaveFailed)
        if self._comm.rank == 0:
            resumes.note_checkpoints_save(self._directory.path, step, is_resume(parts))
        if not blocking and self._can_hand_over(parts["model"]):
            self._hand_over(step, parts, labels)
            return
        name = save_now(self._comm, self._directory, self.mode, step, parts, self._single_writer,
                        lambda path: self._pruner.before_commit(path, file_name(step)))
        self._continue_at(step)
        self._comm.note_step(step, saved=True)
        if self._comm.rank == 0:
            with self._comm.announce("removing old checkpoints"):
                self._pruner.after_commit(name, step, self._comm.size, time.monotonic() - begun,
                                          labels)
        if self._snapshots:
            self._snapshots.saved(step)
        self._gather_pieces(parts)

    def _parts(self, *values):
        parts, dropped = arguments.to_parts(*values)
        self._dropped |= dropped
        return parts

    def _parts_to_save(self, *values):
        parts = self._parts(*values)
        self._prepare(parts)
        return {**parts, "state": methods.for_save(parts, self._comm.size),
                "streams": self._streams, "differing": self._differing}

    def _begin_save(self, step, parts, labels=None):
        """Do rank 0's part before a save, or without `labels` before a first snapshot."""
        self._claims.note_save(step, is_resume(parts))
        if labels is None:
            self._claims.check(file_name(step))
        else:
            self._check_replaceable(file_name(step), labels)
        if self._gone_back_to is not None and not fence.is_superseded():
            self._directory.go_back(self._gone_back_to, self._look_beyond(self._gone_back_to))
            self._gone_back_to = None

    def _check_replaceable(self, name, labels):
        """Raise SaveFailed if this run has a checkpoint `name` with parts that are not `labels`."""
        if not os.path.exists(self._directory.file(name)):
            return
        self._directory.history.refresh()
        if not self._claims.owns(name) or name in self._directory.abandoned():
            return
        lost = arguments.find_lost(self._pruner.parts_of(name), labels, self._dropped)
        if lost and name not in dict(self.skipped):
            raise SaveFailed(f"{self._directory.file(name)} also holds {', '.join(lost)}, which "
                             "this save would lose: pass the same parts, or save in another "
                             "directory")

    @contextlib.contextmanager
    def _keeping_sound_snapshot(self):
        """At a divergence, save the newest snapshot: no restart follows that could load it."""
        try:
            yield
        except Diverged:
            if self._snapshots:
                self._snapshots.save_newest()
            raise

    @contextlib.contextmanager
    def _refusing_inexact(self, step):
        with inexact.collecting() as faults:
            yield
        if faults:
            self._finish()
            refuse(inexact.CASE, f"step {step} is saved, but {faults[0]}")

    def _gather_pieces(self, parts):
        if not self._keep_divided:
            divided.gather_pieces(parts, self._comm.size)

    @trace.spanned("checkpoint")
    @handled.noting
    def snapshot(self, step, model=None, optimizer=None, scheduler=None, scaler=None, data=None,
                 extra=None, state=None):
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
            raise UsageError("snapshot() needs a directory on each node: give Checkpoints "
                             "local='/dev/shm', or call save()")
        _check_step(step)
        steps.note_step(step)
        parts = self._parts_to_save(model, optimizer, scheduler, scaler, data, extra, state)
        with self._refusing_inexact(step), self._keeping_sound_snapshot():
            return self._snapshot(step, parts)

    def _snapshot(self, step, parts):
        is_first = bool(step) and not self._has_written
        if is_first:  # later ones spare the file system
            on_root(self._comm, lambda: self._begin_save(step, parts), SaveFailed)
        try:
            path = self._snapshots.take(step, parts)
        except Diverged:
            path = False
        if path is False:  # this keeps the state for debugging, and raises with the whole message
            self._save(step, parts, blocking=True)
            return None
        self._gather_pieces(parts)
        if self._snapshots.newest_step == step:  # it was not dropped
            if step < self._step:
                self._finish()
            clear_others = partial(self._claims.clear_others, file_name(step))
            if is_first and on_root(self._comm, clear_others, SaveFailed):
                self._snapshots.set_back(step)
            if step < self._step or is_first:
                self._continue_at(step)
            self._step = step or self._step
        self._comm.note_step(step, saved=True)  # for the status page only
        return path

    def add_stream(self, name, generator):
        """Include a random generator in later saves and loads. Local.

        Args:
            name: A unique name. The state is stored as /rng/NAME.
            generator: A `torch.Generator`, `numpy.random.Generator` or `random.Random`, of the same
                type on all ranks. A rank that is new after a resume is seeded from another's state.
        """
        self._streams[name] = streams.stream(name, generator, self._streams)

    def load(self, model=None, optimizer=None, scheduler=None, scaler=None, data=None,
             extra=None, verify=True, state=None, keep_settings=None, step=None, required=False):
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
        if keep_settings is not None and type(keep_settings) is not bool:
            raise UsageError(f"keep_settings={keep_settings!r}: give True, False or None")
        _checked_flag("required", required)
        if step is not None:
            _check_step(step)
        parts = self._parts(model, optimizer, scheduler, scaler, data, extra, state)
        self._prepare(parts)
        with self._keeping_sound_snapshot():
            self._finish()
        return self._load(parts, verify, keep_settings, step, required)

    def _load(self, parts, verify, keep_settings, step, required):
        optimizer, scheduler, data = parts["optimizer"], parts["scheduler"], parts["data"]
        self.skipped = []
        training = TrainingState(parts, self._streams)
        checkpointable(data).follow_training(training, scheduler)
        is_lone = self._may_join and is_resume(parts)
        lone = LoneResume(self._directory, self._streams) if is_lone else None
        index, details = self._find(parts, verify, step)
        if index is None and required:
            self._refuse_empty()
        if index is not None and is_resume(parts):
            parts["state"] = with_methods(self._comm, index, parts)
        self._step, self._has_written = index.step if index else 0, False
        if optimizer is not None or steps.current() is None:
            steps.note_loaded(index.step if index else 0)
        with lone.loading(index, parts) if lone and index else contextlib.nullcontext():
            self._apply(index, parts, keep_settings)
        watch_optimizers(parts)
        if is_resume(parts):
            self._gone_back_to = step if index and index.step == step else None
        if self._comm.rank == 0:
            is_whole = is_resume(parts) or not index or "/documents/optimizer" not in index.datasets
            self._claims.end_load(index and index.step, is_resume(parts), is_whole, step)
        if index is None:
            for refusal in find_refusals(parts):
                if self._comm.rank == 0:
                    LOG.warning("save() will refuse these objects: %s", refusal)
            if self._comm.rank == 0:
                resumes.note_load(self._directory.path, 0, is_resume=is_resume(parts))
            return 0
        if data is not None:
            training.loaded()
        if optimizer is not None:
            self._comm.note_step(index.step, saved=True)
        if self._comm.rank == 0:
            self._note_load(index, details, parts, verify, is_newest=step is None)
        return index.step

    @handled.noting
    def close(self):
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
            self._finish()
        finally:
            self._background.close()
            self._claims.release()

    def __enter__(self):
        return self

    def __exit__(self, _kind=None, error=None, _traceback=None):
        if not is_failure(error):
            self.close()
            return
        if self._snapshots:
            self._snapshots.leave()
        # If the error is this rank's only, the others do not come. That must not hide the error.
        with contextlib.suppress(Disagreement, Timeout, PeerFailed, Broken):
            self.close()

    def _find(self, parts, verify, step):
        """Return the Index to load or None, and on rank 0 the details for the history."""
        comm, directory, snapshots = self._comm, self._directory, self._snapshots
        step, passed_over = on_root(
            comm, lambda: self._claims.begin_load(step, is_resume(parts)), Unreadable)
        if snapshots:
            snapshots.begin_load(step)

        def newer(than):
            return snapshots.load_newer(than, parts) if snapshots else None

        if step is None:
            untrained = () if parts["model"] is None else trained.find_untrained(parts["model"])
            index = newest_sound(comm, directory, self.skipped, verify, self._lister, newer,
                                 passed_over, untrained)
        elif not (index := newer(-1)):
            on_root(comm, lambda: directory.require(step), Unreadable)
            filesystem.LookupCache(directory.path).refresh()
            index, _ = open_verified(comm, directory, step, verify, self._lister)
        return index, snapshots.end_load(index, self.skipped) if snapshots else {}

    def _refuse_empty(self):
        """Raise UsageError, and leave no directory behind for a mistyped name."""
        if self._is_created:
            with contextlib.suppress(OSError):
                os.rmdir(self._directory.path)
        self._directory.read_only = True  # a save creates it again
        raise UsageError(f"there is no checkpoint in {self._directory.path}, and required=True: "
                         "give the directory that holds the files step-*.h5")

    def _apply(self, index, parts, keep_settings):
        """Load the checkpoint, if there is one, and compare its settings with the program's."""
        with self._comm.announce("a checkpoint"):
            settings = Hyperparameters(parts["optimizer"], [parts["scheduler"]], parts["state"])
        records = None
        if index is not None:
            records = load_parts(self._comm, index, parts, self._streams, self._dropped)
            self._gather_pieces(parts)
        with self._comm.announce("a checkpoint"):
            settings.resolve(records, keep_settings, warns=self._comm.rank == 0)

    def _note_load(self, index, details, parts, verified, is_newest):
        """Record a load. For a requeued job, which has no snapshots, only checkpoints count."""
        run_dir = environment().run_dir
        if details.get("source") == "snapshot":
            if run_dir:
                outcome.note_snapshot(run_dir, index.step)
            resumes.note_snapshot(self._directory.path)
        else:
            resumes.note_load(self._directory.path, index.step, is_newest=is_newest,
                              is_resume=is_resume(parts))
            if parts["optimizer"] is not None and run_dir:
                outcome.correct_start(run_dir, index.step)
            if verified and is_newest:  # a named one may hold NaN
                self._pruner.trust(index.name, verified=True)
        self._directory.record("loaded", index.name, ranks=self._comm.size, **details)

    def _prepare(self, parts):
        """Reshard the model, and join the other ranks of torch if the arguments need them."""
        reshard(parts["model"])
        self._claims.rank = ranks.own_rank()
        if self._may_join and ranks.torch_size() > 1 and ranks.need_all(parts):
            self._finish()
            self._may_be_alone = not ranks.need_all(parts, omitted_methods=False)
            if self._may_be_alone:
                ranks.await_others(self._directory.path)
            self._comm, self._may_join = comm_of(), False
            self._choose_writers()
        elif self._may_be_alone and not self._has_written:
            ranks.await_others(self._directory.path)

    def _choose_writers(self, required=False):
        """Check the directory on all ranks, and decide whether rank 0 writes alone."""
        if launch.is_measuring():
            self._directory.read_only = True
            return
        try:
            mount_types, coherent = self._claim(), self._coherent
        except SaveFailed as error:
            if required:
                raise
            if self._comm.rank == 0:
                log = LOG.info if self._directory.checkpoints() else LOG.warning
                log("only load() will work: %s", error)
            self._directory.read_only = True
            return
        self._directory.read_only = False
        if coherent is None:
            coherent = filesystem.is_coherent(mount_types, self._comm.node_count)
        self._single_writer = not coherent and self.mode != "sharded"

    def _continue_at(self, step):
        """Abandon later checkpoints and snapshots, once `step` is written. Collective."""
        if not step:  # a program may save its initial state at every start, before it loads
            return
        if beyond := on_root(self._comm, lambda: self._look_beyond(step), SaveFailed):
            self._finish()  # a background save may still fail
        if beyond and self._comm.rank == 0 and not fence.is_superseded():
            self._directory.go_back(step, self._look_beyond(step))  # some may have moved aside
        if self._snapshots and (beyond or step < self._step):
            self._snapshots.set_back(step)
        self._step, self._has_written = step, True

    def _look_beyond(self, step):
        """Return the checkpoints above `step` that a load would prefer, the highest first."""
        beyond = [name for other, name in self._directory.checkpoints() if other > step]
        if not beyond:
            return []
        ignored = {*self._directory.abandoned(), *dict(self.skipped), *self._claims.protected()}
        return [name for name in beyond if name not in ignored]

    def _can_hand_over(self, model):
        """Return False, with a warning, if rank 0 would have to copy all of a sharded state."""
        if not (self._single_writer and self._comm.size > 1 and dtensors.is_sharded(model)):
            return True
        if self._comm.rank == 0 and not self._warned_of_blocking:
            self._warned_of_blocking = True
            LOG.warning("save(blocking=False) blocks: rank 0 alone writes to %s, and would have to "
                        "copy the shards of all ranks; use mode='sharded'", self._directory.path)
        return False

    def _hand_over(self, step, parts, labels):
        """Copy what is to be saved, and leave the rest to the writer processes."""
        comm, background = self._comm, self._background
        task, state = begin(comm, self._directory, self.mode, step, parts, background.start,
                            self._single_writer)
        gather = Gather(comm, task, state.sources)

        def stage():
            with gather.sources(sources(task, state)) as source_of:
                background.snapshot(task, source_of)
            exchange.create(task)

        on_all(comm, stage, SaveFailed)
        background.submit(task, {"keep": self._keep, "standing": self._claims.standing,
                                 "parts": labels})
        self._continue_at(step)
        self._gather_pieces(parts)

    def _finish(self):
        """Wait for what is under way, if anything is; raise a save's error on all ranks."""
        with self._comm.announce("removing old checkpoints"):
            self._removal.wait()
        task = self._background.job
        if task is None:
            return
        begun = time.monotonic()
        error = self._background.wait(self._comm)
        seconds = time.monotonic() - begun
        self.waited += seconds
        if seconds > SLOW:
            LOG.info("waited %.1f s for the save of step %d", seconds, task.step)
        if error:
            raise error
        if self._comm.rank == 0:
            self._pruner.trust(task.name)
        if self._snapshots:
            self._snapshots.saved(task.step)

    def _claim(self):
        """Return each rank's file system type; raise on all ranks unless all can write."""
        path = self._directory.path
        token = on_root(self._comm, lambda: _usable(path, self._directory.prepare), UsageError)
        try:
            return on_all(self._comm, lambda: _usable(path, lambda: self._directory.probe(token),
                                                      made=True), UsageError)
        finally:
            if self._comm.rank == 0:
                os.unlink(self._directory.file(token))


def _checked_flag(name, value):
    if type(value) is not bool:
        raise UsageError(f"{name}={value!r}: give True or False")
    return value


def _check_step(step):
    if type(step) is not int or not 0 <= step < 10 ** 18:
        raise UsageError(f"step={step!r}: give an integer, at least 0")


def _usable(path, function, made=False):
    """Run `function`; say which directory cannot be used if the file system refuses.

    made: rank 0 has made the directory, so that every rank must see it.
    """
    try:
        return function()
    except OSError as error:
        if made and isinstance(error, FileNotFoundError):
            raise UsageError(f"directory={path!r} is not the same directory on every rank: it must "
                             "be on a file system that all nodes share") from None
        kind = SaveFailed if os.path.isdir(path) else UsageError  # a load may still work
        raise kind(f"directory={path!r} cannot be written: {error.strerror.lower()}; give "
                   "one that can") from None
