"""A job's model and optimizer: how they are saved, loaded and copied from rank 0 to the others."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy
from torch.optim.lr_scheduler import LRScheduler

from mpitrain import compressors
from mpitrain.checkpoint.contents import names, per_rank, rng
from mpitrain.checkpoint.contents.callables import with_callables
from mpitrain.checkpoint.contents.parts import Parts, check_state_argument
from mpitrain.checkpoint.format.layout import RUN_RECORD
from mpitrain.checkpoint.format.tree import Tensors, decode, encode
from mpitrain.checkpoint.load import from_shared_run, load_parts
from mpitrain.checkpoint.reading.opening import open_index
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.reading.verify import verify_blocks
from mpitrain.checkpoint.save import agree_on_state, plan_file, write_file
from mpitrain.checkpoint.storage.directory import LOG, Directory
from mpitrain.comm.alone import Alone
from mpitrain.comm.metered import metered
from mpitrain.comm.replicas import broadcast_named, broadcast_tree, keeping_param_groups
from mpitrain.errors import Mismatch, UsageError
from mpitrain.shared_run.schedule import ScheduleCheck
from mpitrain.synchronizers.inner.master_weights import find_copies
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils.checkpointable import has_full_state
from mpitrain.utils.digests import sketch_digest
from mpitrain.utils.flatten import memory_of
from mpitrain.utils.optimizer_list import is_zero
from mpitrain.utils.subclasses import has_mean, has_only_codes, is_wrapper, values_of

RATES = "lr", "initial_lr"  # options that each job sets itself


def flat_on_host(tensor: Tensor) -> Tensor:
    return _real(tensor).reshape(-1).cpu().contiguous()


def _real(tensor: Tensor) -> Tensor:
    memory = memory_of(tensor.data)
    return torch.view_as_real(memory) if memory.is_complex() else memory


class Learner:
    """The constructor raises UsageError for what a shared run cannot train."""

    def __init__(self, tools: Tools, model: torch.nn.Module, compressor: Any) -> None:
        self._tools, self._model = tools, model
        self._metered_comm = metered(tools.comm, tools.meter)
        self._optimizer = names.as_one_optimizer(tools.optimizer)
        self.loaded = False  # on rank 0, since the last `broadcast_state`
        self.objects: dict[str, Any] = {}  # the program's `state`
        self.schedule = ScheduleCheck()
        for name, tensor in (named := self._named()).items():
            if is_lazy(tensor) or tensor.layout is not torch.strided:
                raise UsageError(
                    f"{name!r} is lazy or sparse, but a SharedRun needs dense tensors: run a "
                    "forward pass first, or register it with persistent=False"
                )
            if has_only_codes(tensor) or (tensor.requires_grad and is_wrapper(values_of(tensor))):
                raise UsageError(
                    f"{name!r} is a {type(tensor).__name__}, but a SharedRun needs plain tensors: "
                    "leave it out of the model that you pass"
                )
        self.layout = _layout(named)
        stepped = {name for group in names.group_names(self._optimizer, model) for name in group}
        self.trained = {
            name: tensor
            for name, tensor in self.tensors().items()
            if has_mean(values_of(tensor)) and (name in stepped or tensor.requires_grad)
        }
        for codec in compressors.list_compressors(compressor):
            if not compressors.traits_of(codec).is_codec:
                raise UsageError(
                    f"compressor={codec!r} needs collectives, but the jobs of a SharedRun exchange "
                    "files: choose 'int8' or 'top_k'"
                )
        called = {id(param): name for name, param in model.named_parameters()}
        params = list(self.trained.values())
        patterns = [called.get(id(param), "") for param in params]
        codecs = compressors.assign_compressors(compressor, params, patterns)
        self.codecs = {name: codecs.get(index) for index, name in enumerate(self.trained)}

    def tensors(self) -> dict[str, Tensor]:
        """Return the parameters and persistent buffers, which a module may have replaced."""
        named = self._named()
        if changed := [name for name, _ in self.layout.items() ^ _layout(named).items()]:
            raise UsageError(
                f"{min(changed)!r} is new or has changed, but a SharedRun needs fixed names, "
                "shapes and dtypes: register such a buffer with persistent=False"
            )
        return named

    def set_objects(self, objects: Mapping[str, Any] | None) -> bool:
        """Return whether these are other objects than before."""
        check_state_argument(objects)
        old, new = self.objects, dict(objects or {})
        for name, item in new.items():
            if has_full_state(item) or is_zero(item):
                raise UsageError(
                    f"state[{name!r}] needs all ranks for a save, but in a SharedRun rank 0 saves "
                    "alone: leave it out. The run's optimizer is saved anyway"
                )
            if isinstance(item, LRScheduler):
                raise UsageError(
                    f"state[{name!r}] is a scheduler, which counts only one job's steps: instead "
                    "create LambdaLR(optimizer, lambda _: f(run.progress)) inside the block"
                )
        self.objects = new
        return old.keys() != new.keys() or any(old[name] is not new[name] for name in new)

    def is_finite(self) -> bool:
        return all(x.isfinite().all() for x in self.trained.values())

    def digests(self) -> list[int]:
        return [sketch_digest(flat_on_host(x)) for x in self.trained.values()]

    def take_loaded_path(self) -> str | None:
        """Return the run's checkpoint that the model has loaded since the last call, if any."""
        path: str | None = from_shared_run.pop(names.unwrapped(self._model), None)
        return path

    def write(self, flats: Mapping[str, Tensor]) -> None:
        for name, tensor in self.tensors().items():
            target = _real(tensor)
            target.copy_(flats[name].view(target.shape))

    def broadcast_model(self) -> None:
        named = [(name, tensor.data) for name, tensor in self.tensors().items()]
        broadcast_named(named, self._metered_comm, 0)

    def broadcast_state(self) -> None:
        comm, self.loaded = self._metered_comm, False
        if comm.size > 1:
            state = None if comm.rank else names.optimizer_state(self._optimizer, self._model)
            state = broadcast_tree(state, comm)
            with self._keeping_rates():
                names.load_optimizer(state, self._optimizer, self._model)
            for name in comm.broadcast_object(list(self.objects)):
                self._broadcast_object(self.objects.get(name))

    def _broadcast_object(self, item: Any) -> None:
        """Send it encoded as in a checkpoint, which keeps its types. Other ranks may lack it."""
        comm, tensors = self._metered_comm, Tensors()
        document = None if comm.rank else encode(per_rank.get_state(item), "/state", tensors)
        document, values = broadcast_tree((document, tensors), comm)
        if comm.rank and item is not None:
            state = decode(document, lambda path: torch.asarray(values[path], copy=True))
            per_rank.set_state(item, with_callables(state, lambda: per_rank.get_state(item), False))

    @contextmanager
    def with_master_weights(self) -> Iterator[None]:
        """Write the weights that the block changes to their copies in the optimizer's state."""
        copies = find_copies(self._tools)
        yield
        for index, copy in copies:
            param = self._tools.params[index].detach().to(copy.device).reshape(copy.shape)
            copy.data.copy_(copy.data.where(copy.to(param.dtype) == param, param))

    @contextmanager
    def keeping_model(self) -> Iterator[None]:
        """Undo what the block writes to the model."""
        before = {name: flat_on_host(x).clone() for name, x in self.tensors().items()}
        try:
            yield
        finally:
            with self.with_master_weights():
                self.write(before)

    def save(self, directory: str, step: int, state: dict[str, Any]) -> None:
        for slots in self._optimizer.state.values():
            if any(torch.is_tensor(x) and x.isnan().any() for x in slots.values()):
                slots.clear()  # this job has diverged, and every newcomer would
                self.loaded = True
        record = state | {"schedule": self.schedule.record()}
        parts = self._parts({RUN_RECORD: record}, self.objects)
        alone = Alone()
        contents = agree_on_state(alone, step, parts)
        write_file(alone, plan_file(alone, Directory(directory), step, contents), contents)

    def load(self, path: str, of_other_run: bool) -> dict[str, Any]:
        """Load a checkpoint on this rank, without its random state; return `save`'s `state`."""
        index = open_index(path)
        extra = dict[str, Any]()
        verify_blocks(index)
        with Reader(index) as reader:
            saved = (reader.document("state") or {}).keys()
            if RUN_RECORD not in (reader.document("extra") or {}):
                raise Mismatch(f"{path} is not of a SharedRun: load it with mt.Checkpoints")
        if (dropped := sorted(saved - self.objects.keys())) and not of_other_run:
            raise Mismatch(
                f"{path} has the state {dropped}, which this job's checkpoints would lose: pass "
                "it in `with run.join(sampler, state=...):`"
            )
        for name in sorted(saved ^ self.objects.keys()):
            LOG.info("state[%r] is not loaded: only one of this job and %s has it", name, path)
        objects = {name: item for name, item in self.objects.items() if name in saved}
        self.loaded = True
        with rng.preserved(), self._keeping_rates():
            load_parts(Alone(), index, self._parts(extra, objects))
        self.take_loaded_path()
        self.schedule.loaded = {} if of_other_run else extra[RUN_RECORD].get("schedule", {})
        return dict(extra[RUN_RECORD], round=index.step)

    def _parts(self, extra: dict[str, Any], state: dict[str, Any]) -> Parts:
        return Parts(model=self._model, optimizer=self._optimizer, extra=extra, state=state)

    def _named(self) -> dict[str, Tensor]:
        model = names.unwrapped(self._model)
        saved = model.state_dict(keep_vars=True)
        buffers = [(name, buffer) for name, buffer in model.named_buffers() if name in saved]
        named = [*model.named_parameters(), *buffers]
        return dict(sorted((names.clean(name), tensor) for name, tensor in named))

    @contextmanager
    def _keeping_rates(self) -> Iterator[None]:
        groups = self._optimizer.param_groups
        rates = [{key: group[key] for key in RATES if key in group} for group in groups]
        with keeping_param_groups(self._optimizer):
            yield
        for group, own in zip(self._optimizer.param_groups, rates, strict=True):
            if "initial_lr" in group:  # a scheduler that is created later starts from it
                own.setdefault("initial_lr", deepcopy(own["lr"]))
            group.update(own)


def _layout(named: Mapping[str, Tensor]) -> dict[str, str]:
    return {name: f"{tuple(tensor.shape)} of {tensor.dtype}" for name, tensor in named.items()}
