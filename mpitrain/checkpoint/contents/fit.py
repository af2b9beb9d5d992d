"""Compares a checkpoint with the `Parts`, before a load modifies any of them.

It refuses what cannot be loaded, and also what would load without an error and then train wrongly.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch.nn import Module
from torch.optim import Optimizer

from mpitrain.checkpoint.agree import OURS, described
from mpitrain.checkpoint.contents import (
    communication,
    modules,
    names,
    per_rank,
    quantized_shards,
    rng,
    streams,
)
from mpitrain.checkpoint.contents.parts import FURTHER_SCHEDULER, Parts
from mpitrain.checkpoint.format.tree import decode
from mpitrain.checkpoint.reading.read_errors import reading
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.errors import Damaged, Mismatch, UsageError
from mpitrain.utils.checkpointable import checkpointable, is_stateful, traits_of
from mpitrain.utils.optimizer_list import has_known_step, members_of
from mpitrain.utils.protocols import Group
from mpitrain.utils.refusals import refuse


def check(comm: Group, reader: Reader, parts: Parts) -> None:
    """Raise Mismatch at the first difference, or Damaged for documents that make no sense. Local.

    The checksums of such documents can be right all the same, in a file that somebody made up.
    """
    with reading(reader.index.name), explaining_errors(reader):
        if parts.model is not None:
            _check_model(comm, reader, parts.model, parts)
        if parts.optimizer is not None:
            _check_optimizer(reader, parts)
        for name, item in parts.stateful.items():
            _check_stateful(comm, reader, name, item)
        if parts.extra is not None:
            _check_extra(reader)
        if parts.state:
            _check_named_items(comm, reader, parts)
        names.check_owners(reader.document("owners") or {}, parts.scheduler, parts.state)
        _check_nothing_omitted(reader, parts)
        if comm.rank == 0:
            _check_optimizers_fit_ranks(reader, parts, comm.size)
        _check_generators(reader)
        streams.check(reader, parts.streams, comm.rank)


@contextmanager
def explaining_errors(reader: Reader) -> Iterator[None]:
    """Name the file in a Mismatch, and turn the errors of a malformed document into Damaged."""
    try:
        yield
    except Mismatch as error:
        raise Mismatch(
            f"{reader.index.path} does not fit: {error}; nothing was modified; if it is "
            "another run's, give each run a directory of its own"
        ) from error
    except UsageError:  # a ValueError, but about the arguments
        raise
    except (LookupError, TypeError, ValueError, AttributeError, RecursionError) as error:
        text = f"{reader.index.name}: its metadata is malformed: {described(error)}"
        raise Damaged(text) from error


@contextmanager
def refusal_as_mismatch(reader: Reader, before: str = "", after: str = "") -> Iterator[None]:
    """Turn an object's refusal of intact state into Mismatch, between these words."""
    try:
        with reading(reader.index.name):
            yield
    except Exception as error:
        if isinstance(error, OURS) and not isinstance(error, Mismatch | UsageError):
            raise
        raise Mismatch(before + described(error) + after) from error


def _document(reader: Reader, name: str) -> Any:
    document = reader.document(name)
    if document is None:
        raise Mismatch(f"it was saved without {name}=")
    return document


def _check_model(comm: Group, reader: Reader, model: Module, parts: Parts) -> None:
    document = _document(reader, "model")
    buffers = per_rank.own_buffers(comm, reader, parts.is_resumable)
    modules.check_model(reader, document, model, buffers)
    if comm.rank == 0:
        _check_tensors_fit_ranks(reader, parts, comm.size)


def _check_optimizer(reader: Reader, parts: Parts) -> None:
    document = _document(reader, "optimizer")
    names.check_optimizer(decode(document, reader.outline), parts.optimizer, parts.model)
    quantized_shards.check_optimizer(reader, document, parts.optimizer, parts.model)
    communication.check(reader, parts.optimizer)


def _check_stateful(comm: Group, reader: Reader, name: str, item: object) -> None:
    """Check the scheduler, the scaler or `data`."""
    saved = decode(_document(reader, name), reader.outline)
    saved_class, state = saved["class"], saved["state"]
    if name == "scheduler" and saved_class != type(item).__name__:
        raise Mismatch(f"the scheduler was {saved_class} and is {type(item).__name__}")
    if name == "data" and per_rank.DATA in reader.index.datasets:
        saved_size = reader.index.world_size
        if comm.size == saved_size:
            state = per_rank.read(reader, per_rank.DATA, comm.rank)
        elif not traits_of(item).replicated:
            raise Mismatch(
                f"data has a position for each of {saved_size} ranks and there are "
                f"{comm.size}: resume on {saved_size}, or leave out data="
            )
    with refusal_as_mismatch(reader):
        checkpointable(item).check_state(state)


def _check_extra(reader: Reader) -> None:
    if not isinstance(decode(_document(reader, "extra"), reader.outline), dict):
        raise Damaged(f"{reader.index.name}: extra is not a dict")


def _check_named_items(comm: Group, reader: Reader, parts: Parts) -> None:
    documents = _document(reader, "state")
    for key, item in parts.state.items():
        if key not in documents:
            raise Mismatch(f"it was saved without state[{key!r}]")
        if per_rank.has_own_row(comm, reader, per_rank.path_of(key)):
            state = per_rank.read(reader, per_rank.path_of(key), comm.rank)
        else:
            state = decode(documents[key], reader.outline)
        with refusal_as_mismatch(reader, f"state[{key!r}]: "):
            _check_item(item, state)


def _check_item(item: Any, state: Any) -> None:
    if modules.loads_as_module(item):
        modules.check_names(modules.renamed(state, item, None), item.state_dict(), item)
    elif not is_stateful(item) and not isinstance(state, dict):
        raise Mismatch(
            f"a {type(state).__name__} cannot be loaded into a dict: pass an object with "
            "load_state_dict()"
        )


def _check_nothing_omitted(reader: Reader, parts: Parts) -> None:
    """Refuse to resume an optimizer without its saved scheduler or scaler."""
    if parts.optimizer is None:
        return
    for name in ("scheduler", "scaler"):
        document = reader.document(name)
        has_state = document and document["state"]  # a GradScaler that is not enabled has none
        if has_state and name not in parts.stateful and name not in parts.dropped:
            raise Mismatch(
                f"it has a {document['class']}, which this resume would lose: pass it as {name}=, "
                f"or drop it with {name}=False"
            )
    if parts.scheduler is not None:
        saved_keys = reader.document("state") or ()
        further = {key for key in saved_keys if key.startswith(FURTHER_SCHEDULER)}
        if not parts.state.keys() >= further:
            raise Mismatch(
                f"it has {len(further) + 1} schedulers: pass them all as a list in scheduler=, or "
                "drop them with scheduler=False"
            )


def _check_tensors_fit_ranks(reader: Reader, parts: Parts, size: int) -> None:
    """Refuse to load rank 0's parameters in the place of other ranks' own."""
    saved_size = reader.index.world_size
    if size == saved_size or not (paths := per_rank.differing_tensors(reader.index)):
        return
    path = paths[0]  # the model's come before the optimizer's
    text = f"{path} differed between the {saved_size} ranks that saved it"
    if per_rank.differ_by_rounding(reader):
        LOG.info("%s; all %d ranks load rank 0's", text, size)
    elif path.startswith("/model/") or parts.optimizer is not None:
        text += f", and there are {size}, which would all get rank 0's: resume on {saved_size}"
        refuse("dropped_state", text, Mismatch)


def _check_optimizers_fit_ranks(reader: Reader, parts: Parts, size: int) -> None:
    """Refuse an optimizer that has divided its state among another number of ranks.

    All ranks would get rank 0's share. The state may also differ for local steps, or for gradients
    that a method has not averaged. Then rank 0's is whole, as is that of torch's own optimizers.
    """
    index = reader.index
    if size == index.world_size or reader.method_keys():
        return
    items = {
        f"state[{key!r}]": item
        for key, item in parts.state.items()
        if isinstance(item, Optimizer) and per_rank.path_of(key) in index.datasets
    }
    if parts.optimizer is not None and not per_rank.differ_by_rounding(reader, "optimizer"):
        items["optimizer="] = parts.optimizer
    for label, item in items.items():
        for member in map(names.unwrapped_optimizer, members_of(item)):
            if not has_known_step(member):
                raise Mismatch(
                    f"each of the {index.world_size} ranks that saved it had its own state of "
                    f"{type(member).__name__}, and there are {size}: resume on "
                    f"{index.world_size}, or leave out {label} to start with a new optimizer"
                )


def _check_generators(reader: Reader) -> None:
    """Raise Damaged unless the saved generators of the host have a row of our length per rank."""
    size = reader.index.world_size
    for name, state in rng.capture().items():
        stored = reader.index.datasets.get(f"/rng/{name}")
        if stored is None or name in rng.GPU_NAMES:
            continue
        if stored.shape != (size, len(state)) or stored.nbytes != size * stored.row_nbytes:
            raise Damaged(
                f"{reader.index.name}: {stored.path} is {stored.shape}, and not "
                f"({size}, {len(state)})"
            )
