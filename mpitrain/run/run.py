"""`Run`, which a training program holds. `loop` has what it does between the program's steps."""

import atexit
import numbers
import os
import statistics
import sys
import weakref
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing, suppress
from typing import Any, Self

import torch
from torch.nn import Module
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from mpitrain import config
from mpitrain.checkpoint.checkpoints import Checkpoints, Scaler, Schedulers
from mpitrain.checkpoint.contents import names, rng
from mpitrain.checkpoint.storage.directory import Directory, checkpoints_of_run
from mpitrain.comm import ranks, world
from mpitrain.errors import UsageError
from mpitrain.optim.optimizer import DistributedOptimizer
from mpitrain.run import checks, left
from mpitrain.run.best import BestModel, is_better
from mpitrain.run.data import RunData
from mpitrain.run.evaluation import Evaluator, leaving_no_trace
from mpitrain.run.loaders import device_of
from mpitrain.run.loop import RunState, TrainingLoop
from mpitrain.run.metrics import BELOW_LOOP, LoggedValues, Logger, Reporter
from mpitrain.run.requests import Requests
from mpitrain.run.saves import Intervals, Saves, find_methods
from mpitrain.run.steps import StepCounter
from mpitrain.runtime import exit_hooks, granted_gpus, launch, records
from mpitrain.runtime.progress import Progress
from mpitrain.utils.optimizer_list import members_of
from mpitrain.utils.protocols import Group

type Path = str | os.PathLike[str]
EVALUATION_BATCH = 16  # for each rank, before the run has had a batch
EVALUATION_SECONDS = 1.0  # that a stop waits for an evaluation, which a resume would repeat


class Run:
    """Look after a training loop: resume, save, stop, evaluate, log, and notice a divergence.

    All ranks must call the constructor and every method. The constructor loads the newest
    checkpoint, if there is one. The run then saves by the clock, after `mpitrain jobs save-now`, at
    a stop and at its end, always after an optimizer step. At a stop it raises `SystemExit`, with
    code 75 if the job is to run again, and else 76. A new run seeds the ranks apart as its loop
    begins, so the code before the loop has the same random numbers in every start.

    Args:
        directory: For the checkpoints, the best model and metrics.jsonl; all nodes must share it.
            Default: the run directory of the job.
        model: The module, plain or wrapped in DDP or FSDP2. Put several in an `nn.ModuleDict`.
        optimizer: Its torch optimizer or `DistributedOptimizer`, or a list of them. One that is
            also in `state` is saved there, per rank.
        scheduler: A learning-rate scheduler, or a list of them. The program steps it.
        scaler: A GradScaler.
        state: Further objects with `state_dict()`, or dicts, by name. Saved per rank.
        extra: A dict of plain values, which a resume updates with those of rank 0.
        steps: End the run after this many optimizer steps. `batches` then needs no `epochs`.
        start_from: The directory of another run, with whose weights a new run begins.
        retries: How often in the whole run to go back after a divergence, and skip the batches of
            the bad step. The run then also saves at its start, and after each epoch's first step
            unless that would change the state of a compressor or synchronizer.
        save_every: Save at multiples of this many steps, and not by the clock. With local steps,
            at the end of that round. It makes a run with a compressor or synchronizer reproducible.
        snapshot_every: Take a snapshot at multiples of this many steps; see `checkpoints`.
        log_every: The steps over which `log` averages.
        checkpoints: A `Checkpoints` of all ranks, for its options, such as `keep` or `local`.
        comm: The ranks, as for `Sampler`. Default: those of a `DistributedOptimizer`, of `init`, or
            of torch's process group.

    Attributes:
        directory (str): As given, or that of the job.
        rank (int): The number of this rank.

    Raises:
        UsageError: An argument is invalid, or `start_from` has no checkpoint. The loops raise it if
            nothing averages the gradients.
        Mismatch: The directory holds another model.
        Diverged: In the loops, if a step has left NaN or infinity in the weights.

    Example:
        ```python
        run = mt.Run("runs/mine", model=model, optimizer=optimizer)
        for epoch in run.epochs(10):
            for x, y in run.batches(dataset, global_batch=64):
                loss = loss_of(model(x), y)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                run.log(loss=loss)
        ```
    """

    def __init__(
        self,
        directory: Path | None = None,
        *,
        model: Module,
        optimizer: Any,
        scheduler: Schedulers = None,
        scaler: Scaler = None,
        state: Mapping[str, Any] | None = None,
        extra: dict[Any, Any] | None = None,
        steps: int | None = None,
        start_from: Path | None = None,
        retries: int = 0,
        save_every: int | None = None,
        snapshot_every: int | None = None,
        log_every: int = 50,
        checkpoints: Checkpoints | None = None,
        comm: Any = None,
    ) -> None:
        _check_counts(1, steps=steps, save_every=save_every, snapshot_every=snapshot_every)
        _check_count("log_every", log_every, least=1)
        _check_count("retries", retries, least=0)
        names.unwrapped(model)  # raises unless it is a module
        granted_gpus.check()
        optimizers = _find_optimizers(optimizer)
        checks.check_methods(find_methods(optimizers))
        optimizer = _outside_state(optimizer, state)
        checks.check_parameters(model, optimizer)
        self.directory = _choose_directory(directory)

        left.finish_latest()
        group = _find_ranks(comm, optimizers)
        self.rank = group.rank
        data = RunData(group)
        parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
        parts |= {"data": data, "state": state, "extra": extra}
        checkpoints = _open_checkpoints(checkpoints, self.directory, group, snapshot_every)
        saves = Saves(checkpoints, parts, optimizers, Intervals(save_every, snapshot_every))
        counter = StepCounter(optimizers, scaler)
        with rng.preserved():  # the loop puts the loaded generators in place
            counter.reset(saves.load())
        if start_from is not None and not data.was_loaded:
            _load_weights(start_from, model, group)

        reporter = Reporter(self.directory, group.rank)
        weakref.finalize(reporter, reporter.progress.close)
        self._state = RunState(
            group, model, optimizers, data, saves, counter, LoggedValues(group), reporter,
            steps=steps, retries=retries, log_every=log_every, has_begun=data.was_loaded,
        )  # fmt: skip
        self._pid = os.getpid()
        self._generators = weakref.WeakSet[Generator[Any]]()  # that the program holds
        self._loop: TrainingLoop | None = None
        self._left: left.LeftLoop | None = None
        self._evaluator = Evaluator(group)
        self._best = BestModel(self.directory, group, is_resumed=data.was_loaded)
        self._record_start()

    def _record_start(self) -> None:
        comm, model = self._state.comm, self._state.model
        count = sum(param.numel() for param in model.parameters() if not is_lazy(param))
        facts = {"ranks": comm.size, "nodes": comm.node_count, "parameters": count}
        self.progress.record("start", step=self.step, **facts)
        verb = f"resuming from step {self.step}" if self._state.has_begun else "starting a new run"
        self.progress.say(f"{verb} in {self.directory}")

    # -- what the program may read ---------------------------------------------------------------

    @property
    def step(self) -> int:
        """The optimizer steps of the whole run. A step that is not called does not count."""
        return self._state.counter.step

    @property
    def index(self) -> int:
        """The number of the present batch in its epoch. `enumerate` would restart in a resume."""
        return self._state.data.index

    @property
    def progress(self) -> Progress:
        """The run's `Progress`, whose `say(text)` prints on rank 0, above the progress line."""
        return self._state.reporter.progress

    # -- the loops -------------------------------------------------------------------------------

    def epochs(self, count: int | None = None) -> Iterator[int]:
        """Yield the remaining epoch numbers below `count`; then save, and close.

        With None, only `steps` or a `break` ends the loop. A resume within an epoch runs the lines
        above the batch loop again, and then undoes their effects on all but the model.
        """
        _check_counts(0, count=count)
        return self._track(self._epochs(count, has_tail=True))

    def _epochs(self, count: int | None, has_tail: bool) -> Generator[int]:
        if self._loop is not None:
            raise UsageError("the run is already in a loop over epochs() or batches(): leave that")
        if self._left is not None:
            self._left.forget()  # this loop saves its steps too
        loop = self._loop = TrainingLoop(self._state, count, has_tail)
        atexit.register(self._at_exit)
        exit_hooks.on_shutdown(weakref.WeakMethod(self._at_exit))
        try:
            yield from loop.epochs()
        finally:
            self._leave(loop)

    def _leave(self, loop: TrainingLoop) -> None:
        if self._loop is loop:
            self._loop = None
            atexit.unregister(self._at_exit)
        if loop.is_active:
            with suppress(Exception):  # the program's own error may have broken the GPU
                loop.leave()
            self._left = None if loop.has_control else left.LeftLoop(self._state, loop)

    def _at_exit(self) -> None:
        """A program that calls `next` still holds its loop, which then counts as left."""
        if self._loop is not None and os.getpid() == self._pid:
            self._leave(self._loop)
            for generator in list(self._generators):  # Python would, once its modules are gone
                generator.close()
            if self._left is not None:
                self._left.at_exit()

    def _track(self, generator: Generator[Any]) -> Iterator[Any]:
        self._generators.add(generator)
        return generator

    def batches(self, data: Any, global_batch: int | None = None, **options: Any) -> Iterator[Any]:
        """Yield this rank's remaining batches of the epoch, on the model's device.

        Outside `epochs`, it continues through the epochs until the run has its `steps`.

        Args:
            data: A dataset with a length. Or a stream: an iterable of this rank's batches that has
                `state_dict()`, such as torchdata's `StatefulDataLoader`. A stream resumes only on
                the same number of ranks, and within `epochs` must be equally long on all.
            global_batch: For a dataset, the samples of all ranks in one batch. The number of ranks
                must divide it. An epoch's incomplete last batch is dropped.
            **options: Those of `Sampler`, such as `seed`, `shuffle`, `weights` and `chunks`, and
                those of DataLoader, such as `num_workers` and `collate_fn`.

        Raises:
            Mismatch: The run was saved within an epoch of another dataset, order or global batch.
        """
        options = {"global_batch": global_batch, **options}
        if self._loop is not None:
            return self._track(self._loop.batches(data, options))
        if self._state.steps is None:
            raise UsageError(
                "batches() would never end: call it inside `for epoch in run.epochs(n):`, or give "
                "Run steps="
            )
        return self._track(self._batches_of_all_epochs(data, options))

    def _batches_of_all_epochs(self, data: Any, options: dict[str, Any]) -> Generator[Any]:
        with closing(self._epochs(None, has_tail=False)) as epochs:
            for _ in epochs:
                assert self._loop is not None
                yield from self._loop.batches(data, options)

    def close(self) -> None:
        """Save after a `break`, and make the replicas equal. A loop that runs out does this itself.

        A `with` block calls it too. During an exception it saves nothing. After a `break` below the
        batch loop, a later start repeats those lines, and so can stop early again.
        """
        if self._loop is not None:
            self._leave(self._loop)
        if self._left is not None:
            self._left.finish(is_asked=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -- logging ---------------------------------------------------------------------------------

    def log(self, **values: Any) -> None:
        """Record numbers or one-element tensors, for the progress line, `report` and the loggers.

        Each name is averaged over the ranks that log it, and over `log_every` steps, or fewer
        before a save or an epoch's end. Within the loops the call is local, and waits for no GPU.
        """
        if self._loop is not None:
            return self._loop.log(values)
        self._finish_left_loop()
        run = self._state
        run.values.add(values, self.step, BELOW_LOOP)
        run.reporter.write(run.values.reduce(self.step), self.step, speed={}, methods=())

    def add_logger(self, logger: Logger) -> None:
        """Call `logger(means, step)` on rank 0 with what `log` records. Local.

        A step comes again if a crash or a rollback has undone it. An exception in `logger` is shown
        once, and training continues. docs/loggers.md has TensorBoard, MLflow and W&B.
        """
        if not callable(logger):
            raise UsageError(f"logger={logger!r:.60}: give a function of (means, step)")
        self._state.reporter.loggers.append(logger)

    # -- evaluating ------------------------------------------------------------------------------

    def evaluate(
        self,
        dataset: Any,
        function: Callable[..., Any],
        *,
        global_batch: int | None = None,
        per_sample: bool = False,
        **options: Any,
    ) -> Any:
        """Return the means of `function` over the samples of `dataset`, each counted once.

        It runs without gradients, in evaluation mode, and with local steps on the averaged model.
        Training then continues as if there had been no evaluation.

        A stop ends it within about a second. Below the batch loop, a resume repeats the lines
        there, so they must not read that loop's variables. Inside the batch loop, a resume starts
        at the next batch. The stop waits if that would lose something: a scheduler's step, a
        change to `state` or `extra`, gradients, or weights that the program has swapped.

        Args:
            dataset: A dataset with a length.
            function: It gets a batch on the model's device, unpacked if that is a tuple or a list.
                It returns a tensor whose first dimension is the samples, or a dict of such tensors.
                A rank with an empty batch calls it with sample 0, and discards the result.
            global_batch: The most samples that all ranks evaluate at once. Default: as in training.
            per_sample: If True, return the values of all samples, in the order of the dataset.
            **options: Those of DataLoader, such as `num_workers` and `collate_fn`.

        Returns:
            The same on all ranks, in a dict if `function` returns one. A mean is a float, or a
            float64 tensor if a sample has several values. Tensors are on the CPU.
        """
        _check_counts(1, global_batch=global_batch)
        self._finish_left_loop()
        run, device = self._state, device_of(self._state.model)
        global_batch = global_batch or run.data.global_batch or EVALUATION_BATCH * run.comm.size
        loader = self._evaluator.find_loader(dataset, global_batch, device, options)

        def evaluate_until(is_interrupted: Callable[[], bool]) -> Any:
            modules = [run.model, *self._further_modules().values()]
            with leaving_no_trace(modules, find_methods(run.optimizers)):
                return self._evaluator.evaluate(
                    loader, function, device, per_sample, is_interrupted
                )

        if self._loop is None:
            return self._evaluate_outside(evaluate_until)
        return self._evaluate_within(self._loop, evaluate_until)

    def _evaluate_within(self, loop: TrainingLoop, evaluate_until: Callable[..., Any]) -> Any:
        requests = loop.requests
        must_wait = checks.is_true_on_any_rank(self._state.comm, not loop.can_stop_here())

        def is_interrupted() -> bool:
            requests.poll()
            return not must_wait and requests.has_stop_waited(EVALUATION_SECONDS)

        requests.expect_other_steps()
        if (result := evaluate_until(is_interrupted)) is None:
            loop.stop_here()
        requests.expect_other_steps()
        return result

    def _evaluate_outside(self, evaluate_until: Callable[..., Any]) -> Any:
        """Before and after the loops, nothing is unsaved."""
        requests = self._state.requests = Requests(self._state.comm, self._state.requests)
        try:
            result = evaluate_until(lambda: requests.poll() and requests.is_stopping)
        except BaseException:
            requests.ending.abort_training()
            raise
        outcome = requests.ending.outcome
        requests.ending.end_training(finished=False)
        if outcome is not None:
            text = f"{outcome.why}; the same command repeats this evaluation"
            self._state.reporter.end("stopped", text, step=self.step)
            sys.exit(outcome.code)
        return result

    def keep_best(self, value: float | torch.Tensor, mode: str = "min") -> bool:
        """Save the model in the subfolder `best` if `value` is the best so far; return whether.

        The modules in `state` are saved with it. With local steps it is the averaged model.

        Args:
            value: A number, such as a mean of `evaluate`. It is averaged if the ranks differ.
            mode: "min" if lower is better, or "max".
        """
        config.check_choice("mode", mode, ("min", "max"))
        is_tensor = isinstance(value, torch.Tensor) and value.numel() == 1
        if not (is_tensor or isinstance(value, numbers.Real)):
            raise UsageError(f"value={value!r:.60}: give one number, such as means['loss']")
        self._finish_left_loop()
        run = self._state
        mean = statistics.mean(run.comm.all_gather_object(float(value)))
        if not is_better(mean, run.data.best, mode) or (self._loop and not self._loop.is_sound()):
            return False
        run.data.best = mean
        if self._best.is_beaten_by(mean, mode):
            with leaving_no_trace([], find_methods(run.optimizers)):
                self._best.save(self.step, mean, run.model, self._further_modules())
            self.progress.record("best", step=self.step, value=mean)
        return True

    def _further_modules(self) -> dict[str, Module]:
        state = self._state.saves.parts["state"] or {}
        return {name: item for name, item in state.items() if isinstance(item, Module)}

    def _finish_left_loop(self) -> None:
        if self._left is not None:
            self._left.finish(is_asked=False)


def _check_counts(least: int, **counts: object) -> None:
    """Check those that are not None."""
    for name, value in counts.items():
        if value is not None:
            _check_count(name, value, least)


def _check_count(name: str, value: object, least: int) -> None:
    if type(value) is not int or value < least:
        raise UsageError(f"{name}={value!r}: give an integer, at least {least}")


def _find_optimizers(optimizer: Any) -> list[Any]:
    optimizers = [names.unwrapped_optimizer(member) for member in members_of(optimizer)]
    if not optimizers or not all(isinstance(each, Optimizer) for each in optimizers):
        raise UsageError(f"optimizer={optimizer!r:.60}: give a torch optimizer, or a list of them")
    return optimizers


def _outside_state(optimizer: Any, state: Mapping[str, Any] | None) -> Any:
    """Return `optimizer` without its members that are in `state`; None if all are."""
    in_state = set(map(id, state.values())) if isinstance(state, Mapping) else set()
    members = members_of(optimizer)
    others = [member for member in members if id(member) not in in_state]
    return optimizer if len(others) == len(members) else others or None


def _choose_directory(directory: Path | None) -> str:
    """A launch without --run-dir has a temporary one, in which the run would be lost."""
    if directory is not None:
        if not isinstance(directory, str | os.PathLike) or not os.fspath(directory):
            raise UsageError(f"directory={directory!r:.60}: give a path, such as 'runs/mine'")
        return os.fspath(directory)
    run_dir = config.environment().run_dir
    if run_dir and not os.path.exists(os.path.join(run_dir, records.TEMPORARY)):
        return str(run_dir)
    system, job = launch.batch_job()
    if not job:
        raise UsageError(
            "Run needs a directory outside a batch job: give one, as in mt.Run('runs/mine', ...), "
            "or start with `mpitrain launch --run-dir DIR`"
        )
    return os.path.join("runs", f"{system}-{job}")


def _find_ranks(comm: Any, optimizers: list[Any]) -> Group:
    if comm is None:
        comm = next((x.comm for x in optimizers if isinstance(x, DistributedOptimizer)), None)
    is_connected = comm is not None or world.is_initialized() or world.default_group() is not None
    if not is_connected and (size := ranks.mpi_size()) > 1:
        raise UsageError(
            f"{size} ranks were started, and nothing averages their gradients: "
            f"{checks.HOW_TO_AVERAGE}. To train a model on each, give comm='self'"
        )
    group: Group = ranks.find(comm, if_alone="nothing averages their gradients")
    return group


def _open_checkpoints(
    given: Checkpoints | None, directory: str, comm: Group, snapshot_every: int | None
) -> Checkpoints:
    if given is None and snapshot_every:
        raise UsageError(
            f"snapshot_every={snapshot_every} needs a directory on each node: give "
            "checkpoints=mt.Checkpoints(directory, local='/dev/shm')"
        )
    if given is None:
        return Checkpoints(checkpoints_of_run(directory), comm=comm)
    if not isinstance(given, Checkpoints):
        raise UsageError(f"checkpoints={given!r:.60}: give an mt.Checkpoints")
    if given.ranks != comm.size:
        raise UsageError(
            f"the run has {comm.size} ranks, and its Checkpoints {given.ranks}: give both the same "
            "comm, under torchrun comm=torch.distributed.group.WORLD"
        )
    return given


def _load_weights(directory: Path, model: Module, comm: Group) -> None:
    path = checkpoints_of_run(os.fspath(directory))
    if not comm.broadcast_object(os.path.isdir(path) and bool(Directory(path).checkpoints())):
        raise UsageError(
            f"start_from={os.fspath(directory)!r} holds no checkpoint: give the directory of "
            "another run, or its subfolder `best`"
        )
    with Checkpoints(path, comm=comm) as checkpoints:
        checkpoints.load(model=model, required=True)
