"""Continue from the newest checkpoint that verifies: into the objects of this run, in place.

The order matters: a file is opened, then all its bytes are compared with their checksums by the
ranks together, then it is compared with what it is to be loaded into, and only then is anything
changed. So all is read twice; the second time takes 1.45 times as long as a plain read. Were each
block read once, into its parameter, a damaged file would leave a mixture in the model.
"""

import contextlib
from functools import cache, partial
from weakref import WeakKeyDictionary

from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel

from mpitrain.checkpoint.agree import OURS, described, on_all, on_root
from mpitrain.checkpoint.contents import (
    communication,
    divided,
    dtensors,
    fit,
    methods,
    modules,
    names,
    per_rank,
    quantized_shards,
    rng,
    streams,
)
from mpitrain.checkpoint.contents.callables import with_callables
from mpitrain.checkpoint.contents.modules import check_model
from mpitrain.checkpoint.contents.state import STATEFUL
from mpitrain.checkpoint.format import classes
from mpitrain.checkpoint.format.layout import RUN_RECORD, file_name
from mpitrain.checkpoint.format.tree import decode
from mpitrain.checkpoint.reading.crew import spare
from mpitrain.checkpoint.reading.nans import refuse_diverged
from mpitrain.checkpoint.reading.opening import open_index
from mpitrain.checkpoint.reading.read_errors import reading
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.reading.verify import verify_blocks
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.errors import Damaged, Diverged, Mismatch, Unreadable, UsageError
from mpitrain.synchronizers.local_steps import exit_check
from mpitrain.utils import torch_compat
from mpitrain.utils.checkpointable import checkpointable, is_collective, traits_of
from mpitrain.utils.filesystem import LookupCache
from mpitrain.utils.refusals import refuse

from_shared_run = WeakKeyDictionary()  # model -> the path of the checkpoint that it has loaded


def newest_sound(comm, directory, skipped, verify=True, lister=None, newer=lambda step: None,
                 passed_over=(), untrained=()):
    """Return the Index of the newest checkpoint that verifies, None if there is none at all.

    Collective. verify: read all blocks, not the seal alone. Appends (name, why) to `skipped` for
    each one that is damaged or has diverged; raises that error if it was all of them, Unreadable at
    once. newer(step) returns the Index of a snapshot after `step`, which then is taken instead, or
    None. passed_over: names that are not tried. untrained: see `refuse_diverged`.
    """
    candidates, abandoned = on_root(
        comm, lambda: (directory.checkpoints(), directory.abandoned()), Unreadable)
    LookupCache(directory.path).refresh()  # rank 0 has created or replaced these names
    kinds = []
    for step, name in (each for each in candidates if each[1] not in passed_over):
        if index := newer(-1 if name in abandoned else step):
            return index
        try:
            index, nan = open_verified(comm, directory, step, verify, lister)
            if nan:
                on_root(comm, partial(refuse_diverged, index, nan, untrained), Unreadable)
        except (Damaged, Diverged) as error:
            kinds.append(type(error))
            skipped.append((name, str(error)))
            if comm.rank == 0:
                state = "damaged" if isinstance(error, Damaged) else "diverged"
                LOG.warning("skipping a %s checkpoint: %s", state, error)
                directory.record(state, name, why=str(error))
            continue
        return index
    if index := newer(-1):
        return index
    if kinds:
        raise kinds[0](f"none of the {len(skipped)} checkpoints in {directory.path} verifies; the "
                       f"newest: {skipped[0][1]}")
    return None


def open_verified(comm, directory, step, verify=True, lister=None):
    """Return the Index of a step, and its datasets with NaN. Collective; raises Damaged."""
    name = file_name(step)
    index = on_root(comm, lambda: open_index(directory.file(name), lister), Unreadable)
    found = []
    if verify:
        found = on_all(comm, lambda: verify_blocks(index, comm.rank, comm.size,
                                                   spare(comm.local_size)), Unreadable)
    if index.step != step:
        raise Damaged(f"{name}: its contents are those of step {index.step}")
    return index, [path for paths in found for path in paths]


def load_parts(comm, index, parts, own=(), dropped=()):
    """Check the file against `parts`, raise Mismatch or load them. Collective.

    own: the program's own streams, by name; see `streams`. dropped: the parts that it has set to
    False. Returns the document `settings`.
    """
    with contextlib.ExitStack() as stack:
        for item in parts["optimizer"], *parts["state"].values():
            stack.enter_context(divided.keeping_pieces(item, comm.size))
        return _load_parts(comm, index, parts, own, dropped)


def with_methods(comm, index, parts):
    """Return the argument `state` with the registered methods that the file has. Collective."""
    found = []

    def look():
        with _checking(reader), reading(index.name):
            found.append(methods.for_load(parts, comm.size, reader))

    with Reader(index) as reader:
        on_all(comm, look, Mismatch)
    return found[0]


def _load_parts(comm, index, parts, own, dropped):
    checkpointable(parts["optimizer"]).finish_updates()
    classified = reading(index.name)
    classes.find.cache_clear()
    if comm.size == index.world_size:
        index = per_rank.own_view(index, comm.rank)
    with Reader(index) as reader:
        on_all(comm, classified(lambda: check(reader, parts, own, comm, dropped)), Mismatch)
        on_all(comm, classified(lambda: _apply(comm, reader, parts, own)), Damaged)
        extra = index.world_size == 1 and reader.document("extra")
        if parts["model"] is not None and isinstance(extra, dict) and RUN_RECORD in extra:
            from_shared_run[names.unwrapped(parts["model"])] = index.path
        return reader.tree("settings") or {}


def check(reader, parts, own=(), comm=None, dropped=()):
    """Raise Mismatch at the first difference between the file and `parts`; change nothing.

    Raises Damaged for documents that make no sense: their checksums can be right all the same, in
    a file that somebody made up.
    """
    with _checking(reader):
        for part, value in parts.items():
            if value is not None and (part != "state" or value):
                _check_part(reader, part, parts, comm)
        names.check_owners(reader.document("owners") or {}, parts)
        fit.check_nothing_omitted(reader, parts, dropped)
        if comm and comm.rank == 0:
            fit.check_optimizers_fit_ranks(reader, parts, comm.size)
        _check_generators(reader)
        streams.check(reader, dict(own), comm.rank if comm else 0)


@contextlib.contextmanager
def _checking(reader):
    name = reader.index.name
    try:
        yield
    except Mismatch as error:
        raise Mismatch(f"{reader.index.path} does not fit: {error}; nothing was modified; if it is "
                       "another run's, give each run a directory of its own") from error
    except UsageError:  # a ValueError, but about the arguments
        raise
    except (LookupError, TypeError, ValueError, AttributeError, RecursionError) as error:
        raise Damaged(f"{name}: its metadata is malformed: {described(error)}") from error


def _check_part(reader, part, parts, comm):
    document, value, model = reader.document(part), parts[part], parts["model"]
    if document is None:
        raise Mismatch(f"it was saved without {part}=")
    if part == "model":
        check_model(reader, document, value, _own_buffers(comm, reader, parts))
        _check_rank_count(comm, reader, parts)
        return
    if part == "state":
        for name, item in value.items():
            if name not in document:
                raise Mismatch(f"it was saved without state[{name!r}]")
            state = _own_state(comm, reader, per_rank.path_of(name),
                               lambda name=name: decode(document[name], reader.outline))
            with _misfit(reader, f"state[{name!r}]: "):
                if modules.loads_as_module(item):
                    modules.check_names(modules.renamed(state, item, None), item.state_dict(), item)
                elif not (hasattr(item, "load_state_dict") or isinstance(state, dict)):
                    raise Mismatch(f"a {type(state).__name__} cannot be loaded into a dict: pass "
                                   "an object with load_state_dict()")
        return
    tree = decode(document, reader.outline)
    if part == "optimizer":
        names.check_optimizer(tree, value, model)
        quantized_shards.check_optimizer(reader, document, value, model)
        communication.check(reader, value)
    if part in STATEFUL:
        kind, state = tree["class"], tree["state"]
        if part == "scheduler" and kind != type(value).__name__:
            raise Mismatch(f"the scheduler was {kind} and is {type(value).__name__}")
        if part == "data":
            state = _own_state(comm, reader, per_rank.DATA, lambda: tree["state"])
            saved = reader.index.world_size
            if comm and per_rank.DATA in reader.index.datasets and comm.size != saved \
                    and not traits_of(value).replicated:
                raise Mismatch(f"data has a position for each of {saved} ranks and there are "
                               f"{comm.size}: resume on {saved}, or leave out data=")
        with _misfit(reader):
            checkpointable(value).check_state(state)
    if part == "extra" and not isinstance(tree, dict):
        raise Damaged(f"{reader.index.name}: extra is not a dict")


def _own_state(comm, reader, path, of_rank_0):
    """Return this rank's row of `path` if there is one for each rank, else of_rank_0()."""
    if comm and path in reader.index.datasets and comm.size == reader.index.world_size:
        return per_rank.read(reader, path, comm.rank)
    return of_rank_0()


def _check_generators(reader):
    """Raise Damaged if the saved generators are none of ours."""
    mine, size = rng.capture(), reader.index.world_size
    for name, state in mine.items():
        stored = reader.index.datasets.get(f"/rng/{name}")
        if stored and name not in rng.GPU_NAMES and (stored.shape, stored.nbytes) != (
                (size, len(state)), size * stored.row_nbytes):
            raise Damaged(f"{reader.index.name}: {stored.path} is {stored.shape}, and not "
                          f"({size}, {len(state)})")


def _check_rank_count(comm, reader, parts):
    """Refuse to load rank 0's parameters in the place of other ranks' own."""
    saved = reader.index.world_size
    if not comm or comm.rank or comm.size == saved:
        return
    for path in per_rank.differing_tensors(reader.index)[:1]:  # the model's come first
        text = f"{path} differed between the {saved} ranks that saved it"
        if per_rank.differ_by_rounding(reader):
            LOG.info("%s; all %d ranks load rank 0's", text, comm.size)
        elif path.startswith("/model/") or parts["optimizer"] is not None:
            refuse("dropped_state", f"{text}, and there are {comm.size}, which would all get rank "
                   f"0's: resume on {saved}", Mismatch)


def _own_buffers(comm, reader, parts):
    """Return this rank's buffers where they differ. Replicas are evaluated with one BatchNorm."""
    buffers = _own_state(comm, reader, per_rank.BUFFERS, dict)
    if is_resume(parts) or per_rank.differing_tensors(reader.index):
        return buffers
    return {name: x for name, x in buffers.items() if not name.endswith(per_rank.STATISTICS)}


def is_resume(parts):
    """Return whether a load of `parts` continues training."""
    in_state = any(isinstance(item, Optimizer) for item in parts["state"].values())
    return in_state or any(parts[part] is not None for part in ("optimizer", *STATEFUL))


@contextlib.contextmanager
def _misfit(reader, before="", after=""):
    """Turn an object's refusal of intact state into Mismatch, between these words."""
    try:
        with reading(reader.index.name):
            yield
    except Exception as error:
        if isinstance(error, OURS) and not isinstance(error, (Mismatch, UsageError)):
            raise
        raise Mismatch(before + described(error) + after) from error


def _apply(comm, reader, parts, own):
    """Load everything asked for. The model is first, because a method may overwrite its weights."""
    modified = []

    def loading(label):
        text = ", ".join([*modified, f"possibly {label}"])
        modified.append(label)
        return _misfit(reader, f"{reader.index.path} does not fit {label}: ",
                       f"; the file is intact; already modified: {text}"
                       + ", and possibly more on other ranks" * (comm.size > 1))

    if parts["model"] is not None:
        with loading("model"):
            modules.load_model(reader, parts["model"], _own_buffers(comm, reader, parts),
                               spare(comm.local_size), comm.rank == 0)
        exit_check.note_equal(names.unwrapped(parts["model"]))
    if parts["optimizer"] is not None:
        with loading("optimizer"):
            saved = _read_optimizer(reader, parts["optimizer"], parts["model"])
            names.load_optimizer(saved, parts["optimizer"], parts["model"])
            communication.restore(comm, reader, parts["optimizer"])
    for part in STATEFUL:
        if parts[part] is not None:
            with loading(part):
                _load_object(comm, reader, parts[part], per_rank.FOLDER + part,
                             reader.document(part)["state"])
    document = reader.document("state") if parts["state"] else None
    for name, item in parts["state"].items():
        with loading(f"state[{name!r}]"):
            _load_object(comm, reader, item, per_rank.path_of(name), document[name])
    if parts["extra"] is not None:
        with loading("extra"):
            extra = with_callables(reader.tree("extra"), lambda: parts["extra"], not comm.rank)
            classes.adopt_factories(extra, parts["extra"])
            parts["extra"].update(extra)
    if is_resume(parts):
        _restore_generators(comm, reader, own)


def _read_optimizer(reader, optimizer, model):
    """Return the saved optimizer; of the state of a DTensor parameter, only this rank's shard."""
    document, targets, state = reader.document("optimizer"), {}, optimizer.state
    saved = {names.clean(name): slots for name, slots in document["state"].items()}
    quantized = quantized_shards.read_optimizer(reader, document, optimizer, model)
    for group, called in zip(optimizer.param_groups, names.group_names(optimizer, model),
                             strict=True):
        for param, name in zip(group["params"], called, strict=True):
            slots = saved.get(name, {}) if dtensors.is_dtensor(param) else {}
            for slot, value in slots.items():
                path = value.get("$tensor") if isinstance(value, dict) else None
                if path and path not in quantized:
                    targets[path] = dtensors.empty_slot(param, slot, reader.outline(path),
                                                        state.get(param, {}).get(slot))
    tree = _read_into(reader, document, targets, quantized)
    return names.with_clean_names(with_callables(tree, dict, False))  # refuses an `Unbuilt`


def _read_state(reader, item, document):
    """Return the saved state of `item`; of its sharded tensors, only this rank's shard."""
    if traits_of(item).has_pieces or not is_collective(item):
        return divided.read_state(reader, item, document)
    paths = {}

    def outline(path):
        paths[tensor := reader.outline(path)] = path
        return tensor

    shards = checkpointable(item).empty_shards(decode(document, outline))
    return _read_into(reader, document, {paths[tensor]: x for tensor, x in shards.items()})


def _read_into(reader, document, targets, loaded=()):
    """Decode `document`, with the tensors at the paths of `targets` read into those.

    loaded: the tensors that were read already, by path.
    """
    def read(path):
        if path in loaded:
            return loaded[path]
        target = targets.pop(path, None)
        if target is None:
            return reader.tensor(path)
        reader.fill(target, path)
        return target

    return decode(document, read)


def _load_object(comm, reader, item, path, document):
    """Load this rank's state into `item`. path: of its rows; document: rank 0's state."""
    def read():
        return _own_state(comm, reader, path, lambda: _read_state(reader, item, document))

    state, check = read(), contextlib.nullcontext()
    if modules.loads_as_module(item) or modules.differs_by_wrappers(state, item):
        state = modules.renamed(state, item, torch_compat.module_metadata(state))
    state = with_callables(state, getattr(item, "state_dict", lambda: item), not comm.rank)
    if isinstance(item, Module) and isinstance(state, dict) and set(map(type, state)) == {str}:
        again = cache(lambda: {names.clean(name): value for name, value in read().items()})
        check = modules.verified(item, state, lambda name, x: x.copy_(again()[name]), not comm.rank)
    with check:
        per_rank.set_state(item, state)
    saved = reader.index.world_size
    if comm.rank == 0 and comm.size != saved and path in reader.index.datasets:
        is_trained = isinstance(item, Module | Optimizer) and not isinstance(item, AveragedModel)
        log = LOG.warning if is_trained else LOG.info
        log("%s differed between the %d ranks that saved it; all %d ranks load rank 0's. To give "
            "each rank its own, load on %d", path.removeprefix(per_rank.FOLDER), saved, comm.size,
            saved)


def _restore_generators(comm, reader, own=()):
    """Give this rank its generators back; a rank that was not there gets new ones."""
    saved = reader.index.world_size
    states = {path.removeprefix("/rng/"): reader.row(path, comm.rank % saved)
              for path in reader.index.datasets if path.startswith("/rng/")}
    if comm.rank < saved:
        rng.restore(states)
    else:
        seed = rng.seed_new_rank(comm.rank, states)
    for name, stream in dict(own).items():
        state = states.get(rng.path_of(name).removeprefix("/rng/"))
        if state is None:
            LOG.info("%s holds no state for generator %r, which stays unchanged",
                     reader.index.name, name)
        else:
            stream.restore(state if comm.rank < saved else streams.of_new_rank(name, state, seed))
