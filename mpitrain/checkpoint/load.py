"""Loads a verified checkpoint into the `Parts`, in place.

`find` has compared all bytes with their checksums, and `fit` compares the file with the objects.
Only then is anything modified. So all is read twice, which takes 1.45 times as long as a plain
read. If each block were read once, into its parameter, a damaged file would leave a mixture.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel

from mpitrain.checkpoint.agree import on_all, on_all_with_local
from mpitrain.checkpoint.contents import (
    communication,
    divided,
    dtensors,
    fit,
    modules,
    names,
    per_rank,
    quantized_shards,
    rng,
    streams,
)
from mpitrain.checkpoint.contents.callables import with_callables
from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.checkpoint.format import classes
from mpitrain.checkpoint.format.layout import RUN_RECORD
from mpitrain.checkpoint.format.tree import decode
from mpitrain.checkpoint.reading.crew import spare
from mpitrain.checkpoint.reading.opening import Index
from mpitrain.checkpoint.reading.read_errors import reading
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.errors import Damaged, Mismatch
from mpitrain.synchronizers.local_steps import exit_check
from mpitrain.utils import torch_compat
from mpitrain.utils.checkpointable import (
    StateDict,
    checkpointable,
    is_collective,
    local_state,
    traits_of,
)
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.protocols import Group

from_shared_run = WeakKeyDictionary[Module, str]()  # the checkpoint that a model has loaded


def with_saved_methods(comm: Group, index: Index, parts: Parts) -> Parts:
    """Add the model's registered methods to `state`, under the file's keys. Collective.

    A method that the file lacks starts empty.
    """

    def add_methods(reader: Reader) -> tuple[None, Parts]:
        with fit.explaining_errors(reader), reading(index.name):
            methods = parts.omitted_methods(comm.size) if parts.has_optimizer else []
            return None, parts.with_methods(methods, reader.method_keys() if methods else ())

    with Reader(index) as reader:
        _, completed = on_all_with_local(comm, lambda: add_methods(reader), Mismatch)
    return completed


def load_parts(comm: Group, index: Index, parts: Parts) -> StateDict:
    """Load the file if it fits, or else raise Mismatch; return its `settings`. Collective."""
    classes.find.cache_clear()  # the program may have defined a class since the last load
    if comm.size == index.world_size:
        index = per_rank.own_view(index, comm.rank)
    objects = parts.optimizer, *parts.state.values()
    with divided.keeping_pieces(objects, comm.size), Reader(index) as reader:
        checkpointable(parts.optimizer).finish_updates()
        on_all(comm, lambda: fit.check(comm, reader, parts), Mismatch)
        on_all(comm, _Restorer(comm, reader, parts).restore, Damaged)
        _note_shared_run(reader, parts)
        return reader.tree("settings") or {}


class _Restorer:
    """Puts this rank's state into the objects, and says which are modified if one refuses."""

    def __init__(self, comm: Group, reader: Reader, parts: Parts) -> None:
        self._comm = comm
        self._reader = reader
        self._parts = parts
        self._warns = comm.rank == 0
        self._modified: list[str] = []

    def restore(self) -> None:
        """Load all parts. The model is first, because a method may overwrite its weights."""
        parts, reader = self._parts, self._reader
        with reading(reader.index.name):
            if parts.model is not None:
                self._restore_model(parts.model)
            if parts.optimizer is not None:
                self._restore_optimizer()
            for name, item in parts.stateful.items():
                with self._modifying(name):
                    self._restore_item(item, per_rank.FOLDER + name, reader.document(name)["state"])
            self._restore_named_items()
            if parts.extra is not None:
                self._restore_extra(parts.extra)
            if parts.is_resumable:
                restore_generators(reader, self._comm.rank, parts.streams)

    @contextmanager
    def _modifying(self, label: str) -> Iterator[None]:
        modified = ", ".join([*self._modified, f"possibly {label}"])
        if self._comm.size > 1:
            modified += ", and possibly more on other ranks"
        before = f"{self._reader.index.path} does not fit {label}: "
        after = f"; the file is intact; already modified: {modified}"
        with fit.refusal_as_mismatch(self._reader, before, after):
            yield
        self._modified.append(label)

    def _restore_model(self, model: Module) -> None:
        comm, reader = self._comm, self._reader
        with self._modifying("model"):
            buffers = per_rank.own_buffers(comm, reader, self._parts.is_resumable)
            modules.load_model(reader, model, buffers, spare(comm.local_size), self._warns)
        exit_check.note_equal(names.unwrapped(model))

    def _restore_optimizer(self) -> None:
        optimizer, model = self._parts.optimizer, self._parts.model
        with self._modifying("optimizer"):
            names.load_optimizer(_read_optimizer(self._reader, optimizer, model), optimizer, model)
            communication.restore(self._comm, self._reader, optimizer)

    def _restore_named_items(self) -> None:
        documents = self._reader.document("state") if self._parts.state else {}
        for key, item in self._parts.state.items():
            with self._modifying(f"state[{key!r}]"):
                self._restore_item(item, per_rank.path_of(key), documents[key])

    def _restore_extra(self, extra: StateDict) -> None:
        with self._modifying("extra"):
            saved = with_callables(self._reader.tree("extra"), lambda: extra, self._warns)
            classes.adopt_factories(saved, extra)
            extra.update(saved)

    def _restore_item(self, item: Any, rows_path: str, document: Any) -> None:
        """Load this rank's row of `rows_path` if there is one, and else rank 0's `document`."""

        def read() -> Any:
            if per_rank.has_own_row(self._comm, self._reader, rows_path):
                return per_rank.read(self._reader, rows_path, self._comm.rank)
            return _read_item(self._reader, item, document)

        state = read()
        if modules.loads_as_module(item) or modules.differs_by_wrappers(state, item):
            state = modules.renamed(state, item, torch_compat.module_metadata(state))
        state = with_callables(state, lambda: local_state(item), self._warns)
        with self._verifying_module(item, state, read):
            per_rank.set_state(item, state)
        if self._warns:
            self._log_dropped_rows(item, rows_path)

    def _verifying_module(
        self, item: object, state: Any, read: Callable[[], Any]
    ) -> AbstractContextManager[None]:
        """Return a context that puts back the saved parameters which a module's hooks change."""
        if not (isinstance(item, Module) and isinstance(state, dict)):
            return nullcontext()
        if set(map(type, state)) != {str}:
            return nullcontext()
        read_again = cache(lambda: {names.clean(name): value for name, value in read().items()})
        return modules.verified(
            item, state, lambda name, tensor: tensor.copy_(read_again()[name]), self._warns
        )

    def _log_dropped_rows(self, item: object, rows_path: str) -> None:
        index, size = self._reader.index, self._comm.size
        if size == index.world_size or rows_path not in index.datasets:
            return
        is_trained = isinstance(item, Module | Optimizer) and not isinstance(item, AveragedModel)
        log = LOG.warning if is_trained else LOG.info
        log(
            "%s differed between the %d ranks that saved it; all %d ranks load rank 0's. To give "
            "each rank its own, load on %d",
            rows_path.removeprefix(per_rank.FOLDER),
            index.world_size,
            size,
            index.world_size,
        )


def restore_generators(reader: Reader, rank: int, own: Mapping[str, streams.RandomStream]) -> None:
    """Give this rank its random generators back. A rank that did not save gets new ones."""
    saved_size = reader.index.world_size
    states = {
        path.removeprefix("/rng/"): reader.row(path, rank % saved_size)
        for path in reader.index.datasets
        if path.startswith("/rng/")
    }
    new_seed = None
    if rank < saved_size:
        rng.restore(states)
    else:
        new_seed = rng.seed_new_rank(rank, states)
    for name, stream in own.items():
        state = states.get(rng.path_of(name).removeprefix("/rng/"))
        if state is None:
            text = "%s holds no state for generator %r, which stays unchanged"
            LOG.info(text, reader.index.name, name)
        elif new_seed is None:
            stream.restore(state)
        else:
            stream.restore(streams.of_new_rank(name, state, new_seed))


def _read_optimizer(reader: Reader, optimizer: Any, model: Module | None) -> StateDict:
    """Return the saved optimizer; of the state of a DTensor parameter, only this rank's shard."""
    document = reader.document("optimizer")
    slots_by_name = {names.clean(name): slots for name, slots in document["state"].items()}
    quantized = quantized_shards.read_optimizer(reader, document, optimizer, model)
    param_names = [name for group in names.group_names(optimizer, model) for name in group]
    present_state = optimizer.state
    shards: dict[str, Tensor | None] = {}
    for param, name in zip(parameters_of(optimizer), param_names, strict=True):
        if not dtensors.is_dtensor(param):
            continue
        for slot, value in slots_by_name.get(name, {}).items():
            path = value.get("$tensor") if isinstance(value, dict) else None
            if path and path not in quantized:
                present = present_state.get(param, {}).get(slot)
                shards[path] = dtensors.empty_slot(param, slot, reader.outline(path), present)
    saved = _read_into(reader, document, shards, already_read=quantized)
    return names.with_clean_names(with_callables(saved, dict, False))  # refuses an `Unbuilt`


def _read_item(reader: Reader, item: object, document: Any) -> Any:
    """Return the saved state of `item`; of divided or sharded tensors, only this rank's part."""
    if traits_of(item).has_pieces:
        return divided.read_state(reader, document)
    if not is_collective(item):
        return decode(document, reader.tensor)
    paths: dict[Tensor, str] = {}

    def outline(path: str) -> Tensor:
        meta_tensor = reader.outline(path)
        paths[meta_tensor] = path
        return meta_tensor

    shards = checkpointable(item).empty_shards(decode(document, outline))
    return _read_into(reader, document, {paths[x]: shard for x, shard in shards.items()}, {})


def _read_into(
    reader: Reader,
    document: Any,
    targets: dict[str, Tensor | None],
    already_read: Mapping[str, Tensor],
) -> Any:
    """Decode `document`, and read a tensor into its target where it has one."""

    def read(path: str) -> Tensor:
        if path in already_read:
            return already_read[path]
        target = targets.pop(path, None)
        if target is None:
            return reader.tensor(path)
        reader.fill(target, path)
        return target

    return decode(document, read)


def _note_shared_run(reader: Reader, parts: Parts) -> None:
    if parts.model is None or reader.index.world_size > 1:
        return
    extra = reader.document("extra")
    if isinstance(extra, dict) and RUN_RECORD in extra:
        from_shared_run[names.unwrapped(parts.model)] = reader.index.path
