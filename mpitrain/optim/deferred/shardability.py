"""Checks whether an optimizer's update can be split across buckets or ranks.

    separable      clones that each update some of the parameters give bitwise the same parameters
                   and param groups as one step of all; `deferred` needs this
    element-wise   a tensor can also be split, with each piece updated by another rank (SGD, AdamW)

`static_objection` rejects optimizers whose step is no function of groups, state and tensors alone,
for which a trial would mean nothing. `run_trial` then steps clones on copies of real parameters and
state. Its gradients vary widely in size, to trigger clipping, and some are missing. It advances
step counters past warm-ups and periodic work, and `OpTracer` follows the data flow.
"""

import copy
import inspect
import random
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cache, partial
from types import FunctionType
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor
from torch.optim import Optimizer

from mpitrain.gradients.arena import flat_view
from mpitrain.optim.deferred.twin import Options, clone, copy_attributes, fresh, options_of, step
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.subclasses import is_wrapper
from mpitrain.utils.torch_compat import (
    TorchDispatchMode,
    is_added_by_torch,
    storage_id,
    tree_leaves,
    tree_map,
)

SPLIT_AT = 64  # elements: a multiple of 64 bytes for every dtype
PREFERRED_NUMEL = 1 << 15  # the larger example of each kind has at most this size, if possible
MAX_NUMEL = 1 << 16  # larger parameters contribute only their first rows, to save memory
TRIAL_BUDGET = 1 << 24  # approximate limit on the elements updated in one trial
COUNTER_TARGETS = (98, 998, 9998)  # step counters jump to each of these
STEPS_PER_TARGET = 3
TRACED_STEPS = 2  # in which pieces are traced too: every example has a gradient in one of them

_PLAIN = (bool, float, complex, str, bytes, type(None), type, torch.dtype, torch.device)
_COPIES = {"copy", "fill", "zero", "detach", "alias", "lift_fresh", "_to_copy", "clone"}
_LIST_OPS = ("aten::_foreach_", "aten::_fused_")
_LIST_REDUCTIONS = ("aten::_foreach_norm", "aten::_foreach_max.", "aten::_foreach_powsum")

Part = list[tuple[int, slice | None]]  # example index, and a slice in memory order or None for all
Grads = list[Tensor | None]
Calls = set[tuple[int, Any, str]]  # example index, arithmetic operator, its scalar arguments


class UpdateTraits(NamedTuple):
    """The result of a successful trial."""

    elementwise: bool
    flat: bool  # each parameter's state is a dict of plain tensors and numbers
    stateful: bool


class NotShardable(Exception):
    """The update cannot be split. The message completes a sentence that names the optimizer."""


class Example(NamedTuple):
    """A parameter for the trial, with the index of its param group and its optimizer state."""

    value: Tensor
    group: int
    state: dict[Any, Any]


@dataclass(frozen=True)
class _HiddenNames:
    """Stands for `param_names` in the trial: a clone has only some of the named parameters."""

    def __getitem__(self, index: Any) -> NoReturn:  # iteration calls it too
        raise NotShardable("reads the param_names of its groups")


def static_objection(optimizer: Optimizer) -> str | None:
    """Return why the update cannot be split, as far as that is visible without a trial."""
    params = parameters_of(optimizer)
    if place := _locate_non_plain_data(optimizer, param_ids=set(map(id, params))):
        return f"holds objects other than plain data in {place}"
    if type(optimizer).state_dict is not Optimizer.state_dict:
        return "overrides state_dict()"
    if methods := _mode_switches(type(optimizer)):
        return f"has methods that may change all parameters ({', '.join(sorted(methods))})"
    if any(map(is_wrapper, params)):
        return "has parameters that wrap other tensors"
    if any_aliased(addresses(params)):
        return "has parameters that share memory"
    return None


def _locate_non_plain_data(optimizer: Optimizer, param_ids: set[int]) -> str | None:
    """Name the first attribute or param group option that fails `_is_plain`, if there is one."""
    for name, value in own_attributes(optimizer).items():
        if not _is_plain(value, param_ids):
            return f"its attribute {name!r}"
    for index, options in enumerate(options_of(optimizer)):
        for key, value in options.items():
            if not _is_plain(value, param_ids):
                return f"{key!r} of param group {index}"
    return None


def addresses(params: Iterable[Tensor]) -> list[int]:
    return [param.data_ptr() for param in params]


def any_aliased(pointers: list[int]) -> bool:
    nonempty = [pointer for pointer in pointers if pointer]
    return len(set(nonempty)) < len(nonempty)


def own_attributes(optimizer: Optimizer) -> dict[str, Any]:
    """Return the attributes beyond those that every torch optimizer has."""
    return {
        name: value
        for name, value in vars(optimizer).items()
        if name not in ("param_groups", "state", "defaults") and not is_added_by_torch(name, value)
    }


def _is_plain(value: Any, param_ids: set[int]) -> bool:
    """Return whether `value` is copyable data that contains no parameter and no parameter's id."""
    if isinstance(value, _PLAIN):
        return True
    if isinstance(value, int):
        return value not in param_ids
    if isinstance(value, dict):
        value = list(value.items())
    elif isinstance(value, FunctionType):
        return value.__closure__ is None  # a closure may hold parameters
    if isinstance(value, (list, tuple, set, frozenset)):
        return all(_is_plain(item, param_ids) for item in value)
    return type(value) is Tensor and id(value) not in param_ids


def _mode_switches(cls: type) -> set[str]:
    """Return the public methods without arguments that a class adds to torch's optimizers.

    Examples are `train()` and `eval()` of schedule-free optimizers. They rewrite the parameters
    from the whole state, which the trial of `step()` cannot show.
    """
    return {
        name
        for base in cls.__mro__[: cls.__mro__.index(Optimizer)]
        if not base.__module__.startswith(("torch.optim.", "mpitrain."))
        for name, method in vars(base).items()
        if not name.startswith("_") and not hasattr(Optimizer, name)
        if isinstance(method, FunctionType) and _takes_no_arguments(method)
    }


def _takes_no_arguments(method: FunctionType) -> bool:
    try:
        inspect.signature(method).bind("self")
    except TypeError:
        return False
    return True


def switches(options: Options, exact: tuple[type, ...] = (str,)) -> list[Any]:
    """Reduce each group's hyperparameters to on or off, except for values of the `exact` types.

    Switching one on, such as a clipping norm that was 0, can change how the update is computed.
    """

    def reduce(value: Any) -> Any:
        if isinstance(value, exact):
            return value
        return bool(value) if isinstance(value, (int, float)) else value is not None

    return [tuple((key, reduce(value)) for key, value in group.items()) for group in options]


def choose_params(optimizer: Optimizer) -> list[tuple[int, int]]:
    """Return (group, position) of a small and a large parameter of each kind.

    Groups that differ only in float values, as with layer-wise decay, are of the same kind.
    """
    kinds = defaultdict(list)
    for index, settings in enumerate(switches(options_of(optimizer), exact=(str, int))):
        for position, param in enumerate(optimizer.param_groups[index]["params"]):
            if param.numel() and (param.is_floating_point() or param.is_complex()):
                flags = frozenset(item for item in vars(param).items() if type(item[1]) is bool)
                kind = settings, flags, param.dim(), param.dtype, param.device, 1 in param.shape
                kinds[kind].append((param.numel(), index, position))
    chosen = set()
    for entries in kinds.values():
        preferred = [entry for entry in entries if entry[0] <= PREFERRED_NUMEL]
        chosen |= {min(entries), max(preferred, key=lambda entry: entry[0], default=min(entries))}
    return sorted((index, position) for _, index, position in chosen)


def make_example(param: Tensor, group: int, state: dict[Any, Any]) -> Example:
    """Return an Example that shares the memory of `param`, or of its first rows if it is large.

    Every dimension as long as the first is cut alike: the state of a square matrix does not show
    which of its vectors belongs to the rows and which to the columns.
    """
    if param.numel() <= MAX_NUMEL:
        return Example(copy_attributes(param, param.detach()), group, state)
    length = len(param)
    rows = max(2, int(length * (MAX_NUMEL / param.numel()) ** (1 / param.shape.count(length))))

    def first_rows(x: Any) -> Any:
        if not torch.is_tensor(x) or length not in x.shape:
            return x
        return x[tuple(slice(rows if size == length else None) for size in x.shape)]

    value = copy_attributes(param, first_rows(param.detach()))
    return Example(value, group, tree_map(first_rows, state))


def run_trial(
    optimizer: Optimizer, examples: list[Example], steps: int, ahead: bool = False
) -> UpdateTraits:
    """Return the optimizer's traits, or raise NotShardable. Does not communicate.

    With `ahead`, step counters are advanced after `steps` steps. The optimizer and the random state
    stay unchanged. It needs about 12 times the memory of the examples.
    """
    numel = sum(example.value.numel() for example in examples)
    steps = max(2, min(steps, TRIAL_BUDGET // max(1, numel)))
    targets = COUNTER_TARGETS if numel < TRIAL_BUDGET // 16 else COUNTER_TARGETS[:1]
    random_state = random.getstate()
    try:
        return _compare_splits(optimizer, examples, steps, targets if ahead else ())
    except NotShardable:
        raise
    except RandomOp as error:
        raise NotShardable("draws random numbers, which need the same seed on all ranks") from error
    except Exception as error:
        cause = f"{type(error).__name__}: {str(error).strip():.200}"
        raise NotShardable(f"failed in a trial step on parameter copies ({cause})") from error
    finally:
        if random.getstate() != random_state:
            random.setstate(random_state)


def _compare_splits(
    optimizer: Optimizer, examples: list[Example], steps: int, targets: tuple[int, ...]
) -> UpdateTraits:
    """Make `steps` steps, and STEPS_PER_TARGET more with the step counters at each of `targets`."""
    trial = _SplitTrial(optimizer, examples)
    trial.step()
    if targets:
        trial.record_counters()
    for _ in range(steps - 1):
        trial.step()
    for target in targets:
        trial.advance_counters(target)
        for _ in range(STEPS_PER_TARGET):
            trial.step()
    trial.check_final_state()
    return trial.traits()


class _SplitTrial:
    """Steps three copies of the examples with the same gradients, and compares them.

    whole        One clone updates all examples. This is the reference.
    by tensor    Three clones get no example, the even ones and the odd ones. Any difference from
                 the reference raises NotShardable.
    by element   One clone gets the first SPLIT_AT elements of each example, and another the rest.
                 A difference only shows that the update is not element-wise, and drops this split.
    """

    def __init__(self, optimizer: Optimizer, examples: list[Example]) -> None:
        self._optimizer = optimizer
        self._values = [example.value for example in examples]
        everything: Part = [(i, None) for i in range(len(examples))]
        self._whole = _Split(optimizer, examples, [everything])
        self._by_tensor = _Split(optimizer, examples, [[], everything[::2], everything[1::2]])
        self._by_element: _Split | None = _Split(optimizer, examples, _cut_tensors(self._values))
        self._tracer = OpTracer()  # of the reference
        self._generator = torch.Generator().manual_seed(0)
        self._options = _trial_options(optimizer, self._whole.groups)  # for the next step
        self._steps = 0
        self._recorded_options: Options = []
        self._recorded_states: dict[int, Any] = {}

    def step(self) -> None:
        """Step the reference, and compare both splits with it. Raises NotShardable."""
        grads = [
            _gradient(value, i, self._steps, self._generator)
            for i, value in enumerate(self._values)
        ]
        options = fresh(self._options)
        self._step_whole(options, grads)
        self._step_by_tensor(options, grads)
        self._step_by_element(options, grads)
        self._steps += 1

    def _step_whole(self, options: Options, grads: Grads) -> None:
        self._tracer.follow(self._whole.tensors(grads))
        with self._tracer:
            self._options = self._whole.step(options, grads)[0]
        if self._tracer.mixes_params:
            raise NotShardable("updates a parameter from the data of other parameters")

    def _step_by_tensor(self, options: Options, grads: Grads) -> None:
        results = self._by_tensor.step(options, grads)
        if not all(_same(result, self._options) for result in results):
            raise NotShardable("stores values in its param groups that depend on their parameters")
        if not _same(self._whole.params, self._by_tensor.params):
            raise NotShardable("computes different updates when the parameters are partitioned")

    def _step_by_element(self, options: Options, grads: Grads) -> None:
        if self._tracer.mixes_elements:
            self._by_element = None
        if self._by_element is None:
            return
        calls = self._tracer.calls if self._steps < TRACED_STEPS else None
        if not self._by_element.matches(self._whole, options, grads, calls):
            self._by_element = None

    def record_counters(self) -> None:
        """Copy options and state. The whole numbers that grow from here on are step counters."""
        recorded = copy.deepcopy((self._options, self._whole.states()))
        self._recorded_options, self._recorded_states = recorded

    def advance_counters(self, target: int) -> None:
        """Let the step counters in the options and in all copies of the state jump to `target`."""
        self._options = advance_counters(self._recorded_options, self._options, target)
        for split in (self._whole, self._by_tensor, self._by_element):
            if split is not None:
                split.advance_counters(self._recorded_states, target)

    def check_final_state(self) -> None:
        """Raise NotShardable if the split by tensor has other state, or an attribute changed."""
        if not _same(self._whole.states(), self._by_tensor.states()):
            raise NotShardable("computes different state when the parameters are partitioned")
        self._whole.check_attributes(self._optimizer)
        self._by_tensor.check_attributes(self._optimizer)

    def traits(self) -> UpdateTraits:
        entries = [value for state in self._whole.states().values() for value in state.values()]
        is_nested = any(isinstance(value, (dict, list, tuple)) for value in entries)
        # Whether state is quantized depends on the parameter's size, so examples may not show it.
        real_entries = tree_leaves(list(self._optimizer.state.values()))
        is_quantized = any(map(is_wrapper, entries + real_entries))
        return UpdateTraits(
            elementwise=self._by_element is not None,
            flat=not (is_nested or is_quantized),
            stateful=bool(entries),
        )


def _cut_tensors(values: list[Tensor]) -> list[Part]:
    """Return two parts: the first SPLIT_AT elements of each value, and the remaining ones."""
    heads: Part = []
    tails: Part = []
    for i, value in enumerate(values):
        heads.append((i, slice(0, SPLIT_AT) if value.dim() else None))
        if value.numel() > SPLIT_AT:
            tails.append((i, slice(SPLIT_AT, None)))
    return [heads, tails]


def _trial_options(optimizer: Optimizer, groups: list[int]) -> Options:
    """Return the options of these param groups, with the names of their parameters hidden."""
    all_options = options_of(optimizer)
    options = [all_options[group] for group in groups]
    for group_options in options:
        if "param_names" in group_options:
            group_options["param_names"] = _HiddenNames()
    return options


class _Split:
    """Updates copies of the examples with one optimizer clone for each of `parts`."""

    def __init__(self, optimizer: Optimizer, examples: list[Example], parts: list[Part]) -> None:
        self.params = [example.value.detach().clone() for example in examples]
        self.groups = sorted({example.group for example in examples})
        self.options: list[Options] = []  # each clone's param groups after the last step
        self._group_of = [self.groups.index(example.group) for example in examples]
        self._clones: list[tuple[Optimizer, list[tuple[int, slice | None, Tensor]]]] = []
        for part in parts:
            copied = clone(optimizer, [], [], {})
            vars(copied).update(copy.deepcopy(own_attributes(optimizer)))
            self._clones.append((copied, []))
            for i, span in part:
                piece = torch.nn.Parameter(_piece(self.params[i], span))
                copy_attributes(examples[i].value, piece)
                self._clones[-1][1].append((i, span, piece))
                if examples[i].state:
                    take = partial(_state_piece, self.params[i], span)
                    copied.state[piece] = tree_map(take, examples[i].state)

    def step(self, options: Options, grads: Grads) -> list[Options]:
        """Step all clones from `options`, and return the param groups that each ends with."""
        self.options = []
        for optimizer, pieces in self._clones:
            groups: list[list[Tensor]] = [[] for _ in options]
            for i, span, piece in pieces:
                grad = grads[i]
                piece.grad = None if grad is None else _piece(grad.clone(), span)
                groups[self._group_of[i]].append(piece)
            stepped = clone(optimizer, fresh(options), groups, optimizer.state)
            step(stepped)
            vars(optimizer).update(own_attributes(stepped), state=stepped.state)
            if stepped.state.keys() - {piece for _, _, piece in pieces}:
                raise NotShardable("keeps state that belongs to no parameter")
            self.options.append(options_of(stepped))
        return self.options

    def matches(self, whole: _Split, options: Options, grads: Grads, calls: Calls | None) -> bool:
        """Step, and return whether the result equals that of `whole` up to rounding.

        It must also make the `calls` of `whole`, if given. Rounding can hide what depends on a
        shape, such as a weight decay for matrices only.
        """
        tracer = OpTracer()
        tracer.follow(self.tensors(grads))
        try:
            with nullcontext() if calls is None else tracer:
                results = self.step(options, grads)
        except Exception:  # some optimizers reject flat pieces
            return False
        if calls is not None and tracer.calls != calls:
            return False
        return all(_same(result, whole.options[0]) for result in results) and all(
            torch.equal(a, b)
            or torch.allclose(a, b, rtol=torch.finfo(a.dtype).eps ** 0.5, atol=0, equal_nan=True)
            for a, b in zip(whole.params, self.params, strict=True)
        )

    def _pieces(self) -> list[tuple[int, Tensor, dict[Tensor, Any]]]:
        return [(i, piece, opt.state) for opt, pieces in self._clones for i, _, piece in pieces]

    def states(self) -> dict[int, Any]:
        return {i: state.get(piece, {}) for i, piece, state in self._pieces()}

    def tensors(self, grads: Grads) -> Iterator[tuple[Tensor, int]]:
        """Yield each gradient, parameter and non-scalar state tensor, with its example's index."""
        yield from ((grad, i) for i, grad in enumerate(grads) if grad is not None)
        for i, piece, state in self._pieces():
            for leaf in [piece, *tree_leaves(state.get(piece, {}))]:
                if torch.is_tensor(leaf) and (leaf.numel() > 1 or leaf is piece):
                    yield leaf, i

    def advance_counters(self, earlier: dict[int, Any], target: int) -> None:
        for i, piece, state in self._pieces():
            if piece in state:
                state[piece] = advance_counters(earlier[i], state[piece], target)

    def check_attributes(self, original: Optimizer) -> None:
        before = own_attributes(original)
        for optimizer, _ in self._clones:
            for name, value in own_attributes(optimizer).items():
                if name not in before or not _same(value, before[name]):
                    raise NotShardable(f"changes its attribute {name!r} in a step")


def advance_counters(first: Any, now: Any, to: int) -> Any:
    """Return `now` with its step counters set to `to`: whole numbers that grew after `first`."""
    if isinstance(now, dict) and isinstance(first, dict):
        return {key: advance_counters(first.get(key), value, to) for key, value in now.items()}
    if isinstance(now, list) and isinstance(first, list) and len(now) == len(first):
        return [advance_counters(old, new, to) for old, new in zip(first, now, strict=True)]
    before, after = _whole_number(first), _whole_number(now)
    if before is None or after is None or not before < after < to:
        return now
    return torch.full_like(now, to) if torch.is_tensor(now) else type(now)(to)


def _whole_number(value: Any) -> float | None:
    if torch.is_tensor(value) and value.numel() == 1 and not value.is_complex():
        value = value.item()
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    return value if is_number and value == value // 1 else None


def _gradient(value: Tensor, index: int, number: int, generator: torch.Generator) -> Tensor | None:
    if (index + number) % 5 == 4:
        return None
    grad = torch.randn(value.shape, generator=generator, device="cpu")
    return torch.empty_like(value).copy_(grad * 4.0 ** ((3 * index + 5 * number) % 7 - 3))


def _piece(tensor: Tensor, span: slice | None) -> Tensor:
    return tensor if span is None else flat_view(tensor)[span]


def _state_piece(param: Tensor, span: slice | None, value: Any) -> Any:
    if not torch.is_tensor(value):
        return copy.deepcopy(value)
    if span is None or value.shape != param.shape or not value.dim():
        return value.detach().clone()
    return flat_view(torch.empty_like(param, dtype=value.dtype).copy_(value))[span].clone()


def _same(a: Any, b: Any) -> bool:
    """Return whether two nested values are exactly equal, with all NaNs counting as equal."""
    if torch.is_tensor(a) and torch.is_tensor(b):
        if a.dtype != b.dtype or a.shape != b.shape:
            return False
        return torch.equal(a, b) or bool(((a == b) | ((a != a) & (b != b))).all())
    if type(a) is not type(b):
        return False
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(_same(a[key], b[key]) for key in a)
    if isinstance(a, (list, tuple)):
        return len(a) == len(b) and all(map(_same, a, b))
    return a == b or (a != a and b != b)


class RandomOp(Exception):
    """An operator was about to draw random numbers."""


class OpTracer(TorchDispatchMode):
    """Marks each operator's output with the parameters whose value, gradient or state it read.

    This reveals a global norm even if no gradient reaches the clipping threshold yet. Values taken
    out by `item()` are not traced, so the trial also compares results.
    """

    def __init__(self) -> None:
        super().__init__()
        self.mixes_params = False  # an operator combined the data of two parameters
        self.mixes_elements = False  # an operator on a parameter's data was not element-wise
        self.calls: Calls = set()  # since `follow`
        self._owners: dict[int, set[int]] = {}  # parameter indices by storage

    def follow(self, owned: Iterable[tuple[Tensor, int]]) -> None:
        """Restart the trace from pairs of a tensor and its parameter's index."""
        self._owners = {_storage(tensor): {index} for tensor, index in owned}
        self.calls = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.Tag.nondeterministic_seeded in func.tags:
            raise RandomOp
        result = func(*args, **(kwargs or {}))
        for inputs, written in _flows(func, [*args, *(kwargs or {}).values()], result):
            read = _tensors(inputs)
            owners = {owner for tensor in read for owner in self._owners.get(_storage(tensor), ())}
            if func.overloadpacket is torch.ops.aten.lift_fresh:
                owners = set()  # a new tensor, which may reuse a freed address
            self.mixes_params |= len(owners) > 1
            self.mixes_elements |= bool(owners) and not _is_elementwise(func)
            if owners and _is_elementwise(func) and not _is_copy(func):
                scalars = repr([value for value in inputs if isinstance(value, (int, float))])
                self.calls |= {(owner, func, scalars) for owner in owners}
            self._owners |= dict.fromkeys(map(_storage, written), owners)
        return result


def _flows(func: Any, inputs: list[Any], result: Any) -> Iterator[tuple[Any, Any]]:
    """Yield (arguments, tensors written); for an operator on lists, once per list position.

    Results do not count as read, because a new tensor may reuse the address of a freed one.
    """
    if func.name().startswith(_LIST_OPS):
        lists = [x for x in inputs if isinstance(x, (list, tuple)) and x]
        scalars = [x for x in inputs if isinstance(x, (int, float))]
        results = _tensors(result)
        for position, row in enumerate(zip(*lists, strict=False)):
            yield [*row, *scalars], _tensors(row) + results[position : position + 1]
    else:
        yield inputs, _tensors(result)


def _tensors(value: Any) -> list[Tensor]:
    if isinstance(value, (list, tuple)):
        return [tensor for item in value for tensor in _tensors(item)]
    return [value] if isinstance(value, Tensor) else []


def _storage(tensor: Tensor) -> int:
    return storage_id(tensor.untyped_storage())


@cache
def _is_copy(func: Any) -> bool:
    name = func.name().partition("::")[2].partition(".")[0]
    return name.rstrip("_") in _COPIES or name.endswith("_like")


@cache
def _is_elementwise(func: Any) -> bool:
    name = func.name().partition(".")[0]
    if name.startswith(_LIST_OPS):
        return not f"{name}.".startswith(_LIST_REDUCTIONS)
    if _is_copy(func):
        return True
    name = name.partition("::")[2]
    packets = filter(None, (func.overloadpacket, getattr(torch.ops.aten, name.rstrip("_"), None)))
    overloads = (getattr(packet, overload) for packet in packets for overload in packet.overloads())
    return any(torch.Tag.pointwise in overload.tags for overload in overloads)
