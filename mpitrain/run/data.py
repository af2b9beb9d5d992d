"""Holds a run's position in its data. It is the argument `data` of the run's checkpoints.

A run loads before the program has named its dataset. So this object owns the `Position`, and keeps
the saved state until `batches` brings a Sampler or a stream to take it.

The stored state is that of the Sampler or the Loop, which can load it too. The key "run" adds:

    position      [epoch, consumed], where training continues
    tail          an epoch whose lines below the batch loop are still to run, or None
    batches       how many the whole run has read; it numbers them
    global_batch  that of the last call of `batches`; None for a stream
    skipped       the numbers of the batches that have led to a divergence
    rollbacks     how many there were
    best          the best value of `keep_best` up to this step, or None
"""

from collections import deque
from collections.abc import Callable, Generator
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader

from mpitrain.data import Sampler
from mpitrain.data.checks import check_data
from mpitrain.data.resume import DataInCheckpoint, Loop, Phase, Position
from mpitrain.data.scheduler_tracker import Then
from mpitrain.errors import Mismatch, UsageError
from mpitrain.run.loaders import SeedingSampler, check_dataset, is_same_call, make_loader
from mpitrain.utils.checkpointable import Checkpointable, CheckpointTraits, StateDict, is_stateful
from mpitrain.utils.protocols import Group
from mpitrain.utils.refusals import refuse

SAMPLER_OPTIONS = "shuffle", "seed", "weights", "chunks", "samples_per_chunk", "drop_last"
DATASET_OR_STREAM = (
    "give the dataset itself, and not its DataLoader; or give a stream of this rank's batches that "
    "has state_dict(), such as torchdata's StatefulDataLoader, and no global_batch"
)


class _Stretch(NamedTuple):
    """Consecutive batches of one epoch."""

    first: int  # the number of the first in the whole run
    epoch: int
    first_index: int  # of the first in the epoch
    sampler: Sampler | None


class RunData(DataInCheckpoint):
    """Only `open` communicates.

    Attributes:
        was_loaded: Whether a checkpoint was loaded, if only that of step 0.
        index: Of the batch that the program holds, in its epoch.
        count: The batches that the whole run has read.
    """

    def __init__(self, comm: Group) -> None:
        self.position = Position(comm.rank)
        super().__init__(self.position, self._check_ranks)
        self.was_loaded = False
        self.index = self.count = self.rollbacks = 0
        self.global_batch: int | None = None
        self.skipped: set[int] = set()
        self.tail: int | None = None
        self.best: float | None = None
        self._comm = comm
        self._after_tail: tuple[int, int] | None = None  # the position, while a tail is repeated
        self._saved: StateDict | None = None  # until a source takes it
        self._source: Any = None  # a Sampler or a Loop
        self._loader: Any = None  # a DataLoader or the stream
        self._call: tuple[Any, dict[str, Any]] = None, {}  # of `batches`, that has made them
        self._stretches: deque[_Stretch] = deque(maxlen=8)  # an accumulation may span epochs

    # -- the source ------------------------------------------------------------------------------

    def open(self, data: Any, options: dict[str, Any], device: torch.device) -> None:
        """Read `data` from now on. `options` has "global_batch". Collective if the call is new."""
        if not is_same_call(self._call, data, options):
            source, loader = self._make_source(data, device, **options)
            source.follow(self.position)
            self._source, self._loader, self._call = source, loader, (data, options)
        if self._saved is not None:
            self._take_saved(self._saved)
            self._saved = None
        self.global_batch = options["global_batch"]

    def drop_loader(self) -> None:
        """End its persistent workers. In a garbage collection, torch would wait 5 s for each."""
        if not self.is_stream:
            self._loader, self._call = None, (None, {})

    def _make_source(
        self, data: Any, device: torch.device, global_batch: Any, **options: Any
    ) -> tuple[Any, Any]:
        if global_batch is None and is_stateful(data) and hasattr(data, "__iter__"):
            if options:
                raise UsageError(
                    f"{min(options)}: a stream takes no options; give it to its loader"
                )
            return Loop(data, self._comm), data
        check_dataset(data, DATASET_OR_STREAM)
        own = {name: options.pop(name) for name in SAMPLER_OPTIONS if name in options}
        own.setdefault("drop_last", True)
        sampler = Sampler(len(data), self._share_of(global_batch), comm=self._comm, **own)
        batch_sampler = SeedingSampler(sampler) if options.get("num_workers") else sampler
        loader: DataLoader[Any] = make_loader(data, batch_sampler, device, options)
        if self._source is None:
            check_data(loader, self._comm)
        return sampler, loader

    def _share_of(self, global_batch: Any) -> int:
        size = self._comm.size
        if type(global_batch) is not int or global_batch < 1:
            raise UsageError(
                f"global_batch={global_batch!r}: give the number of samples in a batch of all "
                "ranks together"
            )
        if global_batch % size:
            fewer = max(count for count in range(1, size) if global_batch % count == 0)
            raise UsageError(
                f"global_batch={global_batch} does not divide among {size} ranks: start a number "
                f"of ranks that divides it, such as {fewer}"
            )
        return global_batch // size

    def _take_saved(self, state: StateDict) -> None:
        """Between two epochs, the program may change its dataset and its batch."""
        is_within_epoch = self.position.consumed > 0 and self._after_tail is None
        if self.is_stream and "ranks" in state:
            self._loader.load_state_dict(state["data"])
        elif self.is_stream and is_within_epoch:
            raise Mismatch("the run was saved within an epoch of a dataset, and this is a stream")
        elif is_within_epoch:
            self._check_same_epoch(state)

    def _check_same_epoch(self, state: StateDict) -> None:
        try:
            self._source.check_state_dict(state)
        except Mismatch as error:
            raise Mismatch(
                f"the run was saved within epoch {self.position.epoch} of other data: {error}; "
                "give batches() the same dataset and options, or the run a new directory"
            ) from None
        if self.global_batch not in (None, self._source.global_batch):
            refuse(
                "inexact_resume",
                f"global_batch={self._source.global_batch}, but the run was saved within an epoch "
                f"of {self.global_batch}: give the same on any number of ranks",
                Mismatch,
            )

    @property
    def is_stream(self) -> bool:
        return isinstance(self._source, Loop)

    @property
    def batches_per_epoch(self) -> int | None:
        return len(self._source) if isinstance(self._source, Sampler) else None

    def batches(self) -> Generator[tuple[int, Any]]:
        """Return the remaining (index, batch) of the epoch. The caller advances `count`."""
        position = self.position
        if self._after_tail is not None:
            return position.batches((), 1)
        sampler = None if self.is_stream else self._source
        index = position.consumed // (sampler.global_batch if sampler else 1)
        self._stretches.append(_Stretch(self.count, position.epoch, index, sampler))
        batches: Generator[tuple[int, Any]]
        batches = sampler.batches(self._loader) if sampler else self._source.batches()
        return batches

    def locate(self, number: int) -> tuple[int, int, list[int]] | None:
        """Return the epoch of a recent batch, its index there, and this rank's samples."""
        stretch = next((x for x in reversed(self._stretches) if x.first <= number), None)
        if stretch is None:
            return None
        index, sampler = stretch.first_index + number - stretch.first, stretch.sampler
        if sampler is None:
            return stretch.epoch, index, []
        with sampler.reading_at([stretch.epoch * sampler.length + index * sampler.global_batch]):
            return stretch.epoch, index, list(map(int, next(iter(sampler))))

    def rewind(self, batches: int) -> None:
        """Let a resume read the last batches of a loop that was left again, unless of a stream."""
        position = self.position
        if position.phase is Phase.RUNNING and self.global_batch is not None:
            batches = min(batches, self.index + 1)
            position.seek(position.epoch, position.consumed - batches * self.global_batch)
            self.count -= batches

    # -- an epoch whose tail was interrupted -----------------------------------------------------

    @property
    def repeats_tail(self) -> bool:
        return self._after_tail is not None

    def snapshot(self) -> Callable[[], None]:
        """Return a function that restores all but the weights and the optimizer's tensors."""
        assert self.position.state is not None  # the load has set it
        restore_parts, best = self.position.state.snapshot(), self.best

        def restore() -> None:
            restore_parts()
            self.best = best

        return restore

    def end_epoch(self) -> None:
        if self._after_tail is not None:
            self.position.seek(*self._after_tail)
        self.tail = self._after_tail = None

    # -- in a checkpoint -------------------------------------------------------------------------

    def state_dict(self) -> StateDict:
        state = self._saved
        if state is None:
            state = {} if self._source is None else self._source.state_dict()
        own = {
            "position": list(self._after_tail or self.position.save()),
            "tail": self.tail,
            "batches": self.count,
            "global_batch": self.global_batch,
            "skipped": sorted(self.skipped),
            "rollbacks": self.rollbacks,
            "best": self.best,
        }
        return {**state, "run": own}

    def load_state_dict(self, state: StateDict) -> None:
        own = state.get("run") or {"position": _position_without_run(state)}
        self.was_loaded, self._saved = True, state
        self.count, self.rollbacks = own.get("batches", 0), own.get("rollbacks", 0)
        self.global_batch, self.skipped = own.get("global_batch"), set(own.get("skipped", ()))
        self.best, self.tail, self._after_tail = own.get("best"), own.get("tail"), None
        self._stretches.clear()
        epoch, consumed = own["position"]
        if self.tail is None:
            self.position.seek(epoch, consumed)
        else:
            self._after_tail = epoch, consumed
            self.position.seek(self.tail, 1)  # within the epoch, so that its top is undone

    def _check_ranks(self, state: StateDict) -> None:
        if not ("run" in state or "epoch" in state):
            raise Mismatch("its data is neither an mt.Sampler nor an mt.Loop")
        if state.get("ranks", self._comm.size) != self._comm.size:
            raise Mismatch(
                f"its stream was divided among {state['ranks']} ranks and there are "
                f"{self._comm.size}: resume on {state['ranks']}"
            )

    def __checkpoint__(self) -> Checkpointable:
        return self

    def checkpoint_traits(self) -> CheckpointTraits:
        return CheckpointTraits(replicated=not self.is_stream, global_batch=self.global_batch)


def _position_without_run(state: StateDict) -> tuple[int, int]:
    """Return the position in the state of a Sampler or a Loop that a program has saved itself."""
    if "ranks" in state:
        return state["epoch"], state["batches"]
    if state.get("then") == Then.FOLLOW:
        return state["epoch"] - 1, state["length"]
    return state["epoch"], state["consumed"]
