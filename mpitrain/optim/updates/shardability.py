"""Proof: an optimizer shows on copies of real parameters that its update may be made in parts.

    separable      parameters updated by several twins end as in one step of all, bit for bit, and
                   every twin leaves the same param groups: what `deferred` needs
    element-wise   a tensor may be cut, too, and each piece updated by another rank (SGD, AdamW)

The copies have the values and the state that the parameters have now; the gradients change wildly
in size from step to step and between parameters, so that bounds are crossed, and now and then one
is missing. Counters of steps are set ahead, past warm-ups and what is done every hundredth step
(`clocks`). Which data meet is watched beside (`meetings`).
"""

import copy
import inspect
import random
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer

from mpitrain.gradients.arena import flat_view
from mpitrain.optim.updates.op_tracer import Meetings, RandomNumbers
from mpitrain.optim.updates.twin import Options, clone, fresh, options_of, step
from mpitrain.utils.torch_compat import tree_leaves, tree_map

CUT = 64  # elements: where pieces are cut is a multiple of 64 bytes for every dtype
SMALL = 1 << 15  # elements of the larger examples
LARGE = 1 << 24  # elements updated in a proof, more or less: fewer steps of large examples
HUGE = 1 << 16  # elements of the largest example: of more, some rows, for copies take memory
AHEAD = (98, 998, 9998)  # what counters are set to in a long proof, for LOOK steps each
LOOK = 3


Part = list[tuple[int, slice | None]]  # examples by number, whole or elements as they lie in memory


class Traits(NamedTuple):
    """What a proof has shown."""

    elementwise: bool
    flat: bool  # the state of a parameter is a dict of tensors and numbers
    stateful: bool  # and there is some


class Unproven(Exception):
    """An optimizer that cannot be updated in parts; the text says why, after its name."""


class Example(NamedTuple):
    """A parameter to try an optimizer on: a copy that the trial may change."""

    value: torch.Tensor
    group: int
    state: dict[Any, Any]


def example(param: torch.Tensor, group: int, state: dict[Any, Any]) -> Example:
    """Return an Example of `param`, which shares its memory; of a huge one it is the first rows."""
    if param.numel() <= HUGE:
        return Example(param.detach(), group, state)
    count = param.shape[0]
    rows = max(2, count * HUGE // param.numel())
    return Example(
        param.detach()[:rows],
        group,
        tree_map(
            lambda value: (
                value[:rows]
                if torch.is_tensor(value) and value.dim() and value.shape[0] == count
                else value
            ),
            state,
        ),
    )


def choose(optimizer: Optimizer) -> list[tuple[int, int]]:
    """Return (group, place in it) of parameters to try: the extremes of every kind. Pure.

    Groups that differ in sizes of hyper-parameters only, as in a decay by layers, are of one kind.
    """
    kinds: dict[Any, list[tuple[int, int, int]]] = {}
    ways = switches(options_of(optimizer), exact=(str, int))
    for number, (group, way) in enumerate(zip(optimizer.param_groups, ways, strict=True)):
        for place, param in enumerate(group["params"]):
            if param.numel() and (param.is_floating_point() or param.is_complex()):
                kind = way, param.dim(), param.dtype, param.device, 1 in param.shape
                kinds.setdefault(kind, []).append((param.numel(), number, place))
    chosen = set()
    for found in kinds.values():
        small = [one for one in found if one[0] <= SMALL]
        chosen |= {min(found), max(small, key=lambda one: one[0], default=min(found))}
    return sorted((number, place) for _, number, place in chosen)


def prove(optimizer: Optimizer, examples: list[Example], steps: int, ahead: bool = False) -> Traits:
    """Return the Traits of `optimizer`; raise Unproven if it cannot be updated in parts. Local.

    ahead: whether counters are set ahead, too, after so many steps. Touches neither the optimizer
    nor the random state. Memory: some 12 times that of the examples.
    """
    size = sum(one.value.numel() for one in examples)
    steps = max(2, min(steps, LARGE // max(1, size)))
    counters = AHEAD if size < LARGE // 16 else AHEAD[:1]
    drawn = random.getstate()
    try:
        return _prove(optimizer, examples, steps, counters if ahead else ())
    except Unproven:
        raise
    except RandomNumbers as error:
        raise Unproven(
            "draws random numbers, which are the same on all ranks only where these "
            "have the same seed"
        ) from error
    except Exception as error:
        raise Unproven(
            f"cannot be tried on copies of parameters ({type(error).__name__}: "
            f"{str(error).strip():.200})"
        ) from error
    finally:
        if random.getstate() != drawn:
            random.setstate(drawn)


def _prove(
    optimizer: Optimizer, examples: list[Example], steps: int, ahead: tuple[int, ...]
) -> Traits:
    every = range(len(examples))
    as_they_are: Part = [(i, None) for i in every]
    whole = _Way(optimizer, examples, [as_they_are])
    apart = _Way(optimizer, examples, [[], as_they_are[::2], as_they_are[1::2]])
    cut: _Way | None = _Way(
        optimizer,
        examples,
        [
            [(i, slice(0, CUT) if examples[i].value.dim() else None) for i in every],
            [(i, slice(CUT, None)) for i in every if examples[i].value.numel() > CUT],
        ],
    )
    meetings = Meetings()
    every_group = options_of(optimizer)
    options = [every_group[number] for number in sorted({one.group for one in examples})]
    generator = torch.Generator().manual_seed(0)
    first: Any = None
    for number in range(steps + LOOK * len(ahead)):
        if number == 1 and ahead:
            first = copy.deepcopy((options, whole.held()))
        if number >= steps and (number - steps) % LOOK == 0:
            to = ahead[(number - steps) // LOOK]
            options = advance_counters(first[0], options, to)
            for way in filter(None, (whole, apart, cut)):
                way.set_ahead(first[1], to)
        grads = [_gradient(one.value, i, number, generator) for i, one in enumerate(examples)]
        before = fresh(options)
        meetings.follow([*whole.owned(), *((g, i) for i, g in enumerate(grads) if g is not None)])
        with meetings:
            options = whole.step(before, grads)[0]
        if meetings.across:
            raise Unproven("updates a parameter by what others hold")
        if any(not _same(left, options) for left in apart.step(before, grads)):
            raise Unproven("keeps in its param groups what depends on their parameters")
        if not _same(whole.params, apart.params):
            raise Unproven("updates a parameter differently when others are updated elsewhere")
        cut = None if meetings.within else cut
        if cut is not None:
            cut = cut if _cuts(cut, before, grads, options, whole) else None
    if not _same(whole.held(), apart.held()):
        raise Unproven("keeps other state when others are updated elsewhere")
    whole.check_attributes(optimizer)
    apart.check_attributes(optimizer)
    held = [value for state in whole.states[0].values() for value in state.values()]
    flat = not any(isinstance(value, (dict, list, tuple)) for value in held)
    return Traits(cut is not None, flat, bool(held))


def _cuts(cut: "_Way", before: Options, grads: list[Any], options: Options, whole: "_Way") -> bool:
    """Say whether pieces end as the whole does, but for rounding; some optimizers raise."""
    try:
        left = cut.step(before, grads)
    except Exception:
        return False
    near = all(
        torch.equal(a, b)
        or torch.allclose(a, b, rtol=torch.finfo(a.dtype).eps ** 0.5, atol=0, equal_nan=True)
        for a, b in zip(whole.params, cut.params, strict=True)
    )
    return near and all(_same(mine, options) for mine in left)


class _Way:
    """A way to update the examples: by twins, each with some of them or with pieces of them.

    parts: what each twin has.
    """

    def __init__(self, optimizer: Optimizer, examples: list[Example], parts: list[Part]) -> None:
        self.params = [one.value.detach().clone() for one in examples]
        numbers = sorted({one.group for one in examples})  # the others are like one of these
        self._groups = [numbers.index(one.group) for one in examples]
        self._parts: list[list[tuple[int, slice | None, torch.nn.Parameter]]] = []
        self.states: list[dict[Any, Any]] = []
        self._twins: list[Optimizer] = []
        for part in parts:
            pieces = [
                (i, span, torch.nn.Parameter(_piece(self.params[i], span))) for i, span in part
            ]
            self._parts.append(pieces)
            self.states.append(
                {
                    piece: tree_map(
                        lambda value, i=i, span=span: _state_piece(value, self.params[i], span),
                        examples[i].state,
                    )
                    for i, span, piece in pieces
                    if examples[i].state
                }
            )
            twin = clone(optimizer, [], [], {})
            twin.__dict__.update(copy.deepcopy(own_attributes(optimizer)))
            self._twins.append(twin)

    def owned(self) -> Iterator[tuple[torch.Tensor, int]]:
        """Yield what belongs to one example, and its number: values, and state of many elements."""
        for pieces, state in zip(self._parts, self.states, strict=True):
            for i, _, piece in pieces:
                for leaf in [piece, *tree_leaves(state.get(piece, {}))]:
                    if torch.is_tensor(leaf) and (leaf.numel() > 1 or leaf is piece):
                        yield leaf, i

    def step(self, options: Options, grads: list[torch.Tensor | None]) -> list[Options]:
        """Let all twins step from `options`; return what each leaves there."""
        left = []
        for number, (twin, pieces) in enumerate(zip(self._twins, self._parts, strict=True)):
            groups: list[list[torch.Tensor]] = [[] for _ in options]
            for i, span, piece in pieces:
                grad = grads[i]
                piece.grad = None if grad is None else _piece(grad.clone(), span)
                groups[self._groups[i]].append(piece)
            now = clone(twin, fresh(options), groups, self.states[number])
            step(now)
            twin.__dict__.update(own_attributes(now))
            self.states[number] = now.state
            if len(now.state) > len(pieces) or any(
                piece not in {p for _, _, p in pieces} for piece in now.state
            ):
                raise Unproven("keeps state that belongs to no parameter")
            left.append(options_of(now))
        return left

    def held(self) -> dict[int, Any]:
        """Return the state of each example, by its number."""
        return {
            i: state.get(piece, {})
            for pieces, state in zip(self._parts, self.states, strict=True)
            for i, _, piece in pieces
        }

    def set_ahead(self, first: dict[int, Any], to: int) -> None:
        """Set the counters in the state to `to`: what has grown since `first` like one."""
        for pieces, state in zip(self._parts, self.states, strict=True):
            for i, _, piece in pieces:
                if piece in state:
                    state[piece] = advance_counters(first[i], state[piece], to)

    def check_attributes(self, optimizer: Optimizer) -> None:
        """Raise Unproven if a step has changed an attribute."""
        before = own_attributes(optimizer)
        for twin in self._twins:
            for name, value in own_attributes(twin).items():
                if name not in before or not _same(value, before[name]):
                    raise Unproven(f"changes its attribute {name!r} in a step")


def _gradient(
    value: torch.Tensor, i: int, number: int, generator: torch.Generator
) -> torch.Tensor | None:
    if (i + number) % 5 == 4:
        return None
    grad = torch.randn(value.shape, generator=generator, device="cpu")
    return torch.empty_like(value).copy_(grad * 4.0 ** ((3 * i + 5 * number) % 7 - 3))


def _piece(tensor: torch.Tensor, span: slice | None) -> torch.Tensor:
    return tensor if span is None else flat_view(tensor)[span]


def _state_piece(value: Any, param: torch.Tensor, span: slice | None) -> Any:
    if not torch.is_tensor(value):
        return copy.deepcopy(value)
    if span is None or value.shape != param.shape or not value.dim():
        return value.detach().clone()
    return flat_view(torch.empty_like(param, dtype=value.dtype).copy_(value))[span].clone()


def _same(left: Any, right: Any) -> bool:
    """Say whether two nested values are equal bit for bit, but that one nan is any other."""
    if torch.is_tensor(left) and torch.is_tensor(right):
        return left.dtype == right.dtype and (
            torch.equal(left, right)
            or (
                left.shape == right.shape
                and bool(((left == right) | ((left != left) & (right != right))).all())
            )
        )
    if type(left) is not type(right):
        return False
    if isinstance(left, dict):
        return left.keys() == right.keys() and all(_same(left[key], right[key]) for key in left)
    if isinstance(left, (list, tuple)):
        return len(left) == len(right) and all(map(_same, left, right))
    return left == right or (left != left and right != right)


_PLAIN = (bool, float, complex, str, bytes, type(None), type, torch.dtype, torch.device)
_TORCH = {"param_groups", "state", "defaults"}


def objection(optimizer: Optimizer) -> str | None:
    """Return why `optimizer` cannot be taken apart, None if nothing speaks against it. Local."""
    params = [p for group in optimizer.param_groups for p in group["params"]]
    ids = set(map(id, params))
    for name, value in own_attributes(optimizer).items():
        if not _plain(value, ids):
            return f"holds more than numbers in its attribute {name!r}"
    for number, group in enumerate(optimizer.param_groups):
        for key, value in group.items():
            if key != "params" and not _plain(value, ids):
                return f"holds more than numbers in {key!r} of parameter group {number}"
    if type(optimizer).state_dict is not Optimizer.state_dict:
        return "has a state_dict() of its own"
    called = sorted(_for_programs(type(optimizer)))
    if called:
        return f"has methods that may change all parameters: {', '.join(called)}"
    if meet(places_of(params)):
        return "has parameters that share memory"
    return None


def places_of(params: Iterable[torch.Tensor]) -> list[int]:
    """Return where in memory each parameter begins; 0 where it has no elements. Local."""
    return [param.data_ptr() for param in params]


def meet(places: list[int]) -> bool:
    """Say whether two parameters begin at the same place, and share memory. Pure."""
    return len(set(filter(None, places))) < len(list(filter(None, places)))


def own_attributes(optimizer: Optimizer) -> dict[str, Any]:
    """Return the attributes that are not every torch optimizer's."""
    return {
        name: value
        for name, value in vars(optimizer).items()
        if name not in _TORCH
        and not name.startswith("_optimizer_")
        and not getattr(value, "_wrapped_by_lr_sched", False)
    }


def _plain(value: Any, ids: set[int]) -> bool:
    """Say whether `value` is data that can be copied, and no parameter or the id of one."""
    if isinstance(value, _PLAIN):
        return True
    if isinstance(value, int):
        return value not in ids
    if isinstance(value, dict):
        return all(_plain(key, ids) and _plain(item, ids) for key, item in value.items())
    if isinstance(value, (list, tuple, set, frozenset)):
        return all(_plain(item, ids) for item in value)
    if isinstance(value, FunctionType):
        return all(_plain(cell.cell_contents, ids) for cell in value.__closure__ or ())
    return type(value) is torch.Tensor and id(value) not in ids


def _for_programs(kind: type) -> set[str]:
    """Return the public methods of `kind` that reach its state and that its own do not call."""
    uses: dict[str, set[str]] = {}
    for part in kind.__mro__[: kind.__mro__.index(Optimizer)]:
        if part.__module__.startswith("torch.optim."):
            continue  # what these have is known: Adagrad can share its state with other processes
        for name, value in vars(part).items():
            if isinstance(value, FunctionType):
                uses.setdefault(name, set()).update(_names(inspect.unwrap(value).__code__))
    reach = {"state", "param_groups"}
    for _ in uses:  # what calls something that reaches them does, too
        reach |= {name for name, names in uses.items() if names & reach}
    return {
        name
        for name in uses
        if name in reach
        and not name.startswith("_")
        and not hasattr(Optimizer, name)
        and not any(name in names for names in uses.values())
    }


def _names(code: CodeType) -> set[str]:
    inner = [_names(const) for const in code.co_consts if isinstance(const, CodeType)]
    return set(code.co_names).union(*inner)


def advance_counters(first: Any, now: Any, to: int) -> Any:
    """Return `now` with counters at `to`: whole numbers that have grown since `first`. Pure."""
    if isinstance(now, dict) and isinstance(first, dict):
        return {key: advance_counters(first.get(key), value, to) for key, value in now.items()}
    if isinstance(now, list) and isinstance(first, list) and len(now) == len(first):
        return [advance_counters(one, value, to) for one, value in zip(first, now, strict=True)]
    before, after = _count(first), _count(now)
    if before is None or after is None or not before < after < to:
        return now
    return torch.full_like(now, to) if torch.is_tensor(now) else type(now)(to)


def _count(value: Any) -> float | None:
    """Return `value` as a whole number, None if it is none."""
    if torch.is_tensor(value) and value.numel() == 1 and not value.is_complex():
        value = value.item()
    if isinstance(value, (int, float)) and not isinstance(value, bool) and value == value // 1:
        return value
    return None


def switches(options: list[dict[str, Any]], exact: tuple[type, ...] = (str,)) -> list[Any]:
    """Return which hyper-parameters are on: a clipping that was 0 changes how an update is made.

    exact: types whose values say how it is made, and not only whether they are there.
    """
    return [
        tuple(
            (
                key,
                value
                if isinstance(value, exact)
                else bool(value)
                if isinstance(value, (int, float))
                else value is not None,
            )
            for key, value in group.items()
        )
        for group in options
    ]
