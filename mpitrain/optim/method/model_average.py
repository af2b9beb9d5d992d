"""Makes one model of the replicas of local steps: temporarily, or after a synchronization.

Within `ModelAverage.temporarily` the model holds the mean, and this rank's replica waits in host
memory. A save there ends the round on the replica, as it would outside. The checkpoint then holds
the evaluated mean as its model, and the weights to continue from in the method's state.
After a round the replicas are equal, and only what may differ from the mean is copied.

Weights are replaced only in training mode, because `eval()` may merge or cache them.
"""

import random
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import numpy
import torch
from torch import Tensor
from torch.nn import Module

from mpitrain.comm.comparison import differing_names
from mpitrain.comm.metered import metered
from mpitrain.comm.replicas import average_tensors
from mpitrain.compressors.stats import Meter
from mpitrain.errors import UsageError
from mpitrain.gradients.buffers import Buffers
from mpitrain.optim.method.model_reads import ModelReads
from mpitrain.synchronizers.local_steps.exit_check import ExitCheck
from mpitrain.synchronizers.rounds import EveryStep, Rounds
from mpitrain.utils.digests import are_close, sketch, sketch_digest
from mpitrain.utils.dtensors import by_sharding
from mpitrain.utils.flatten import extent_of, memory_of
from mpitrain.utils.gpu_threads import gpu_type
from mpitrain.utils.module_modes import set_modes
from mpitrain.utils.protocols import Comm
from mpitrain.utils.subclasses import holds_floats, is_wrapper
from mpitrain.utils.torch_compat import unwrapped_name

Named = Mapping[str, Tensor]


class ModelAverage:
    """`trained` are the optimizer's parameters, and `others` the rest of the model's.

    `meter` counts the bytes of its averages.
    """

    def __init__(
        self,
        comm: Comm,
        model: Module,
        trained: Named,
        others: Named,
        buffers: Buffers,
        shardings: Mapping[str, int],
        exit_check: ExitCheck,
        meter: Meter | None = None,
        sum_over_shards: Callable[[Tensor], object] = lambda values: None,
    ) -> None:
        self._exit_check = exit_check
        self.reads = ModelReads(model, list(trained.values()), partial(_in_sync, weakref.ref(self)))
        self.was_evaluated = False  # within this round, and after the last step
        self._sum_over_shards = sum_over_shards
        self._meter = meter or Meter(comm.size)
        self._unmetered_comm = comm
        self._comm = metered(comm, self._meter)
        self.rounds: Rounds = EveryStep()  # until a synchronizer, which may use this, has started
        self._buffers = buffers
        self._model = model
        self._trained = trained
        self._shardings = shardings
        self._params = {name: p for name, p in {**others, **trained}.items() if holds_floats(p)}
        self._initial: dict[str, int] | None = None  # digests of `others` at the first local step
        self._restore_generators: Callable[[], None] | None = None  # set within `temporarily`
        self._evaluation = ExitStack()  # holds `Rounds.evaluating` open
        self._tensors: Named = {}  # those that hold the mean
        self._replica: dict[str, Tensor] = {}  # their own values, where these may be others
        self._digests: dict[str, int] = {}  # of the mean
        self._inputs: dict[str, int] = {}  # digests of this rank's weights that went into it
        self._cost = 0.0, 0.0  # the exact mean's part of the meter's `other` and `other_off_node`
        self._exact_nbytes = 0  # of the tensors that took the exact mean
        self._sketches: Named = {}  # the same, of weights that a change of mode may round

    @property
    def active(self) -> bool:
        """Whether the model holds the temporary mean."""
        return bool(self._tensors)

    @property
    def in_sync(self) -> bool:
        """Whether all ranks have the same model, if only temporarily."""
        return self.rounds.in_sync or self.active

    @property
    def _is_replica(self) -> bool:
        return self.rounds.local or self.rounds.between_jobs

    def before_step(self) -> None:
        if self.active:
            raise UsageError("optimizer.step() inside averaged_model(): end that block first")
        self.reads.check_save()
        if self._initial is None and self.rounds.local:
            others = self._params.keys() - self._trained.keys()
            self._initial = {name: sketch_digest(self._params[name]) for name in others}

    def after_step(self) -> None:
        self.reads.note_step()
        self.was_evaluated = False

    @contextmanager
    def temporarily(self, within_step: bool = False) -> Iterator[None]:
        """Put the mean into the model; afterwards restore replica and generators. Collective.

        `within_step`: only some of the model's optimizers have stepped.
        """
        if self._restore_generators is not None:
            yield
            return
        self._restore_generators = _snapshot_generators()
        averages = self._is_replica and not self.rounds.uneven
        self.was_evaluated = averages and not self.rounds.in_sync
        with ExitStack() as at_exit:
            at_exit.callback(self._put_replica)
            if averages:
                with self._training_mode():
                    self._evaluation.enter_context(self.rounds.evaluating())
                    self._put_mean(within_step)
            with self._exit_check.watching_reads():
                yield
            if averages:
                with self._training_mode():
                    trained = self._tensors.keys() & self._trained.keys()
                    changed = trained.difference(self._unchanged(self._trained))
                    if self._on_any_rank(bool(changed)):
                        self.synchronize()  # or the program's change would count as a local update
                    at_exit.close()

    def _on_any_rank(self, is_written: bool) -> bool:
        """Say whether any rank that ends its round with this one has written. Collective."""
        count = torch.tensor([float(any(self._comm.all_gather_object(is_written)))], device="cpu")
        if self.rounds.cheap_saves:  # the shards measure the noise together when a round ends
            self._sum_over_shards(count)
        return bool(count)

    def rewind_generators(self) -> None:
        """Let a save within `temporarily` store the generators from which training continues."""
        if self._restore_generators is not None:
            self._restore_generators()

    def synchronize(self) -> None:
        """End the round, and average the weights that the method has left apart. Collective."""
        self._exit_check.clear()
        self.was_evaluated = False
        with self.on_replica():
            self.rounds.finish()
            if self.rounds.local and self.rounds.in_sync:
                self._average(self._to_average({}), self._comm)
        self.reads.refresh()

    def average(self, stand_ins: Sequence[Tensor]) -> int:
        """Average the weights that differ; return their bytes for the caller to count. Collective.

        `stand_ins`, such as master weights, are averaged in place of the trained parameters.
        """
        tensors = self._to_average(dict(zip(self._trained, stand_ins, strict=True)))
        if not self._has_mean_of(tensors):
            return self._average(self._average_cheaply(tensors), self._unmetered_comm)
        _write(tensors, self._replica)  # within `on_replica`, that holds the mean
        nbytes, off_node = self._cost
        self._meter.add_other(-nbytes, -off_node)  # the evaluation's bytes become the round's
        self._inputs = {}
        return self._exact_nbytes

    def average_others(self, indices: Collection[int]) -> None:
        """Average the weights that differ, except the trained ones with `indices`. Collective."""
        names = list(self._trained)
        self._average(self._apart(skipped={names[index] for index in indices}), self._comm)

    def _average_cheaply(self, tensors: Named) -> Named:
        """Let the method average what it can without the exact mean; return the rest."""
        if (saves := self.rounds.cheap_saves) is None:
            return tensors
        names = list(self._trained)
        indices = saves.average_weights({i for i, name in enumerate(names) if name in tensors})
        averaged = {names[index] for index in indices}
        return {name: tensor for name, tensor in tensors.items() if name not in averaged}

    def _has_mean_of(self, tensors: Named) -> bool:
        """Say whether `temporarily` has averaged these values, and still has that. Collective."""
        if not (self.active and self._inputs):
            return False
        is_valid = list(tensors) == list(self._inputs) and all(
            tensor is self._params[name]
            and sketch_digest(tensor) == self._inputs[name]
            and sketch_digest(self._replica[name]) == self._digests[name]
            for name, tensor in tensors.items()
        )
        return all(self._comm.all_gather_object(is_valid))

    def _to_average(self, stand_ins: Named) -> Named:
        shared = self._tensors.keys() - self._replica.keys()  # they differ only by the program
        return {n: stand_ins.get(n, x) for n, x in self._apart().items() if n not in shared}

    def _average(self, tensors: Named, comm: Comm) -> int:
        groups = by_sharding(tensors, self._shardings)
        return sum(average_tensors([tensors[n] for n in names], comm) for names in groups)

    @contextmanager
    def on_replica(self) -> Iterator[None]:
        """Let the block work on this rank's own weights, also within `temporarily`."""
        with self._training_mode():
            _swap(self._tensors, self._replica)
            try:
                yield
            finally:
                _swap(self._tensors, self._replica)

    def state_dict(self) -> dict[str, Any]:
        """Return the weights to continue from, where the model holds others. Local."""
        return {
            name: {
                "replaces": sketch_digest(memory_of(self._tensors[name])),
                "values": self._replica[name],
            }
            for name in self._unchanged(self._replica)
            if sketch_digest(self._replica[name]) != self._digests[name]
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Replace the mean that was saved with `state`. Other weights are the program's choice."""
        self._exit_check.clear()
        if self._restore_generators is not None:  # keep what a load inside the block restores
            self._tensors = {}
            self._restore_generators = lambda: None
        named = {**self._params, **self._named_buffers()}
        tensors = {unwrapped_name(name): tensor for name, tensor in named.items()}
        state = {unwrapped_name(name): saved for name, saved in state.items()}
        names = tensors.keys() & state.keys()
        if names := {
            n for n in names if sketch_digest(memory_of(tensors[n])) == state[n]["replaces"]
        }:
            with self._training_mode():
                _write(tensors, {name: state[name]["values"] for name in names})

    def _put_mean(self, within_step: bool) -> None:
        """Set this rank's replica aside, and write the mean into the model. Collective.

        Digests of the mean later show which tensors the program has written to.
        """
        apart = self._apart()
        trainable = {name: param for name, param in self._trained.items() if param.requires_grad}
        mergeable = self.mergeable_ids()
        if self.rounds.between_jobs:
            tensors = _dense_tensors(self._model)
            self._replica = _copies(tensors)
            self.rounds.put_shared_model()
        else:
            tensors = {**trainable, **apart, **self._named_buffers()}
            buffers_differ = self.buffers_differ()
            if apart or within_step or not self._is_round_over():
                self._replica = _copies(tensors)
            else:
                self._replica = _copies(self._may_change(tensors, mergeable, buffers_differ))
            self._average_for_evaluation(apart, within_step)
            if buffers_differ:
                self._buffers.synchronize()
        self._digests = {name: sketch_digest(memory_of(tensor)) for name, tensor in tensors.items()}
        self._tensors = tensors
        self._sketches = _sketch_rounded(tensors, mergeable, frozen=apart.keys() - trainable.keys())

    def mergeable_ids(self) -> set[int]:
        """Return the ids of the parameters into which their module's `eval()` may merge others."""
        modules = self._mode_dependent()
        return {id(param) for module in modules for param in module.parameters(False)}

    def _may_change(self, tensors: Named, mergeable: set[int], buffers_differ: bool) -> Named:
        """Return the tensors that an evaluation may change although the weights are the mean."""
        changing = {name: tensor for name, tensor in tensors.items() if id(tensor) in mergeable}
        if buffers_differ:
            changing |= self._named_buffers()
        return changing

    def _average_for_evaluation(self, apart: Named, within_step: bool) -> None:
        """Note what `average` needs to take this mean for the end of the round."""
        self._inputs = {name: sketch_digest(param) for name, param in apart.items()}
        tensors = {name: param.data for name, param in apart.items()}
        saves = self.rounds.cheap_saves
        if saves is None or self.rounds.in_sync and not within_step:  # no round is left to end
            self._average_exactly(tensors)
            return
        with torch.inference_mode(False):
            self.rounds.begin()  # a state from within a round may just have been loaded
        with saves.evaluating() as params:
            stand_ins = dict(zip(self._trained, params, strict=True))
            tensors = {name: stand_ins.get(name, tensor) for name, tensor in tensors.items()}
            self._average_exactly(self._average_cheaply(tensors))

    def _average_exactly(self, tensors: Named) -> None:
        meter = self._meter
        nbytes = meter.other
        off_node = meter.other_off_node
        self._exact_nbytes = self._average(tensors, self._comm)
        self._cost = meter.other - nbytes, meter.other_off_node - off_node

    def _is_round_over(self) -> bool:
        """Say whether a synchronization would leave the weights as they are."""
        rounds = self.rounds
        # A method that replaces the step may have equal replicas and updates in flight.
        return rounds.in_sync and not rounds.replaces_step

    def _put_replica(self) -> None:
        with self._training_mode():
            unchanged = self._unchanged(self._replica)
            _write(self._tensors, {name: self._replica[name] for name in unchanged})
            self._evaluation.close()
        self.rewind_generators()
        self._tensors = {}
        self._replica = {}
        self._restore_generators = None

    def _mode_dependent(self) -> list[Module]:
        """Return the modules with trained weights and a `train` method of their own."""
        modules = (x for x in self._model.modules() if type(x).train is not Module.train)
        return [x for x in modules if any(param.requires_grad for param in x.parameters())]

    @contextmanager
    def _training_mode(self) -> Iterator[None]:
        """Undo the program's `eval()` for the block, in the modules where it may matter."""
        modules = self._mode_dependent() if self._is_replica else []
        modes = [(module, module.training) for module in self._model.modules()] if modules else []
        set_modes([(module, True) for module in modules])
        try:
            yield
        finally:
            set_modes(modes)

    def _apart(self, skipped: Collection[str] = ()) -> Named:
        """Return the parameters that differ between ranks and are to be averaged. Collective."""
        if self._comm.size == 1:
            return {}
        digests = {n: sketch_digest(x) for n, x in self._params.items() if n not in skipped}
        names = differing_names(digests, self._comm)
        per_rank = differing_names(self._initial or digests, self._comm) if names else []
        apart = {}
        for name in names:
            param = self._params[name]
            if name in self._trained or not (name in per_rank or param.requires_grad):
                apart[name] = param
        return apart

    def _unchanged(self, among: Named) -> list[str]:
        """Return the tensors that still hold the mean. The program has written to the others."""
        return [n for n, x in self._tensors.items() if n in among and self._holds_mean(n, x)]

    def _holds_mean(self, name: str, tensor: Tensor) -> bool:
        if sketch_digest(memory_of(tensor)) == self._digests[name]:
            return True
        if name not in self._sketches:
            return False
        tolerance = 4 * torch.finfo(tensor.dtype).eps
        return are_close(self._sketches[name], sketch(tensor.detach().flatten()), tolerance)

    def buffers_differ(self) -> bool:
        """Say whether any buffer that is to be equal differs between ranks. Collective."""
        digests = {name: sketch_digest(memory_of(x)) for name, x in self._named_buffers().items()}
        return bool(digests) and bool(differing_names(digests, self._comm))

    def _named_buffers(self) -> Named:
        return {f"buffer {index}": buffer for index, buffer in enumerate(self._buffers.tensors())}


def _in_sync(average: weakref.ref[ModelAverage]) -> bool:
    """The model's hooks call it, and must not keep the method alive."""
    alive = average()
    return alive is None or alive.in_sync


def _dense_tensors(model: Module) -> dict[str, Tensor]:
    named = [*model.named_parameters(), *model.named_buffers()]
    return {name: tensor for name, tensor in named if tensor.layout is torch.strided}


def _sketch_rounded(tensors: Named, mergeable: set[int], frozen: set[str]) -> Named:
    """Return sketches of the weights that `eval()` and `train()` may round by merging.

    These are the `mergeable` ones by id and, if the model has any, the `frozen` ones by name.
    """
    if not mergeable:
        return {}
    return {
        name: sketch(tensor.detach().flatten())
        for name, tensor in tensors.items()
        if id(tensor) in mergeable or name in frozen
    }


def _copies(tensors: Named) -> dict[str, Tensor]:
    return {name: memory_of(tensor).to("cpu", copy=True) for name, tensor in tensors.items()}


def _write(tensors: Named, values: Named) -> None:
    for name in tensors.keys() & values.keys():
        memory_of(tensors[name].data).copy_(values[name])


def _swap(tensors: Named, values: dict[str, Tensor]) -> None:
    """Exchange `values` with those of `tensors`, in little more memory than the largest takes."""
    for group in _by_memory({name: x for name, x in tensors.items() if name in values}):
        copies = _copies(group)
        _write(group, values)
        values.update(copies)  # a state dict may still refer to the old ones


def _by_memory(tensors: Named) -> list[Named]:
    """Group the tensors that may overlap, such as tied weights."""
    memories = {name: memory_of(tensor) for name, tensor in tensors.items()}
    wrappers = {name: tensors[name] for name, x in memories.items() if is_wrapper(x)}
    groups: list[dict[str, Tensor]] = []
    end = 0
    for name in sorted(memories.keys() - wrappers.keys(), key=lambda n: memories[n].data_ptr()):
        memory = memories[name]
        if not groups or memory.data_ptr() >= end:
            groups.append({})
        groups[-1][name] = tensors[name]
        end = max(end, memory.data_ptr() + extent_of(memory) * memory.itemsize)
    return [*groups, wrappers]


def _snapshot_generators() -> Callable[[], None]:
    """Return a function that restores the global generators. Even a DataLoader draws from them."""
    states: list[tuple[Callable[[Any], None], Any]] = [
        (random.setstate, random.getstate()),
        (numpy.random.set_state, numpy.random.get_state(legacy=False)),
        (torch.set_rng_state, torch.get_rng_state()),
    ]
    if kind := gpu_type(initialized=True):
        module = torch.get_device_module(kind)
        states.append((module.set_rng_state, module.get_rng_state()))

    def restore() -> None:
        for set_state, state in states:
            set_state(state)

    return restore
