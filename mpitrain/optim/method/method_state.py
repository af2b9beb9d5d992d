"""Collects, averages and loads the state of one optimizer's compressor and synchronizer.

Stored state is {"rounds": ..., "kept": {kind: {"NAME" or ":note:NAME": tensor}}}, where NAME is a
parameter's. A save inside `averaged_model()` adds "replica"; see `model_average`.
"""

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import hypot
from typing import Any

import torch
from torch import Tensor

from mpitrain import compressors
from mpitrain.compressors.error_feedback import STEPS_KEY
from mpitrain.errors import MPITrainUserWarning, ResultWarning
from mpitrain.optim.method.dcp_state import (
    INCOMPLETE,
    USE_STATEFUL,
    Template,
    from_own_key,
    pack,
    under_own_key,
    unpack,
)
from mpitrain.optim.method.model_average import ModelAverage
from mpitrain.optim.method.residual_carryover import (
    ResidualCarryover,
    State,
    describe_unused,
    split_key,
    split_state,
)
from mpitrain.optim.options import DEFERRED, Options
from mpitrain.synchronizers.divided.division import NodeDivision
from mpitrain.synchronizers.divided.state import DividedState
from mpitrain.synchronizers.local_steps import outer_momentum
from mpitrain.synchronizers.protocol import traits_of
from mpitrain.synchronizers.rounds import EveryStep, NamedState, Rounds
from mpitrain.transports.protocol import Transport
from mpitrain.utils.dtensors import is_dtensor, shard_of
from mpitrain.utils.log import get_logger
from mpitrain.utils.optimizer_list import state_holders
from mpitrain.utils.pieces import StoredTensor, TensorPiece
from mpitrain.utils.protocols import Comm
from mpitrain.utils.refusals import refuse
from mpitrain.utils.torch_compat import unwrapped_name
from mpitrain.utils.user_code import warn

LOG = get_logger(__name__)
CARRIED = ("gradients", "moves")  # the kinds of residuals that any other method can apply
CODEC = "codec residuals"  # those of a synchronizer's own codec, in units of its own
RESIDUALS = (*CARRIED, CODEC)  # the kinds of state that differ between ranks


class MethodState:
    """The stored state of a `Method`, whose synchronizer registers its parts before `attach`."""

    def __init__(
        self,
        *,
        comm: Comm,
        names: Sequence[str],
        options: Options,
        optimizer: Any,
        transport: Transport,
        codecs: dict[int, compressors.Compressor],
        carryover: ResidualCarryover,
        model_average: ModelAverage,
    ) -> None:
        self._comm = comm
        self._names = names
        self._optimizer = optimizer
        self._transport = transport
        self._codecs = codecs
        self.carryover = carryover
        self._model_average = model_average
        self._rounds: Rounds = EveryStep()  # until `attach`
        self._options = options
        self._traits = traits_of(options["synchronizer"])
        self.parts: list[tuple[str, Any]] = []  # (kind, per-parameter state)
        self.averaged = True  # whether all ranks hold the same state
        self._loaded: State = {}  # for parts that the synchronizer creates later
        self.template: Template = {}
        self._cleared_kinds = ("moves",) if self._traits.lean_state else ()  # by a save
        self.stays_divided = self._traits.lean_state  # after a framework's or our own save or load
        self.division: NodeDivision | None = None  # of the outer momentum and the residuals
        # The state that a resumed run should load before its first step.
        self.expected = {outer_momentum.KIND}.intersection(self._traits.state_kinds)
        self._is_new = True  # until a load or a step, or if the optimizer was trained before
        if transport.residuals is not None:
            self.register("gradients", transport.residuals)

    def register(self, kind: str, part: NamedState) -> None:
        part.load_state_dict(self._names, self._loaded.get(kind, {}))
        self.parts.append((kind, part))

    def attach(self, rounds: Rounds) -> None:
        self._rounds = rounds
        if self.template and _is_trained(self._optimizer):  # as after a dense warm-up
            LOG.info("the optimizer was trained before, and its new method starts with empty state")
            self.expect_nothing()
        if not rounds.has_local_steps:  # a single replica, or a shared run
            self.expected.clear()

    def expect_nothing(self) -> None:
        """Call it once the method has got all that a checkpoint has for it."""
        self.expected.clear()
        self._is_new = False

    def set_template(self, params: Sequence[Tensor], compressor: Any) -> None:
        """List the state with a value per weight, regardless of the step and the rank count."""
        codecs = compressors.assign_compressors(compressor, params, self._names)
        template = {}
        for index, (name, param) in enumerate(zip(self._names, params, strict=True)):
            if param.requires_grad:
                keys = self._template_keys(name, param, codecs.get(index))
                template.update(dict.fromkeys(keys, param))
        self.template = template

    def _template_keys(
        self, name: str, param: Tensor, codec: compressors.Compressor | None
    ) -> list[tuple[str, str]]:
        """Return the kind and the key of each tensor with a value per element of `param`."""
        traits = self._traits
        sends_deltas = self._options["synchronizer"] is not None and not traits.sends_gradients
        keys = []
        if codec and codec.feedback:
            if sends_deltas:
                keys.append(("moves", name))
            if traits.start or not sends_deltas:  # a warm-up sends gradients
                keys.append(("gradients", name))
        if outer_momentum.KIND in traits.state_kinds:
            keys.append((outer_momentum.KIND, name))
        if codec and compressors.traits_of(codec).momentum and is_dtensor(param):
            keys.append(("gradients", f":momentum:{name}"))
        return keys

    @property
    def saved_template(self) -> Template:
        """The part of `template` that a save stores."""
        return {key: x for key, x in self.template.items() if key[0] not in self._cleared_kinds}

    def release_loaded(self, params: Sequence[Tensor], only_taken: bool = False) -> None:
        """Drop the loaded state that the synchronizer's parts take, by its first local step.

        `only_taken` spares the kinds of which there is no part yet.
        """
        if not self._loaded:
            return
        frozen = {n for n, p in zip(self._names, params, strict=True) if not p.requires_grad}
        kinds = {kind for kind, _ in self.parts} if only_taken else self._loaded.keys()
        kept = {
            kind: {key: x for key, x in tensors.items() if key in frozen or kind not in kinds}
            for kind, tensors in self._loaded.items()
        }
        self._loaded = {kind: tensors for kind, tensors in kept.items() if tensors}

    @contextmanager
    def keeping_pieces(self) -> Iterator[None]:
        """Do not gather divided state in the block; see `utils.pieces`."""
        if self.division is None or self.division.keeps_pieces:
            yield
            return
        self.division.keeps_pieces = True
        try:
            yield
        finally:
            self.division.keeps_pieces = False

    def gather_pieces(self) -> None:
        """Make divided state complete, after an average or a load. Collective."""
        if self.division is not None:
            self.division.prepare_state_dicts()

    def gather_after_checkpoint(self) -> None:
        """`Checkpoints` calls it after a save or a load, without `keep_divided`. Collective."""
        if not self.stays_divided:
            self.gather_pieces()

    def join_pieces(self, state: dict[str, Any]) -> None:
        """Make each `TensorPiece` of `state` whole on the first rank of each node. Collective."""
        if self.division is None:
            return
        cuts = {self._names[index]: cut for index, cut in self.division.cuts.items()}
        for tensors in state["kept"].values():
            for name, piece in tensors.items():
                if isinstance(piece, TensorPiece):
                    whole = self.division.gather(piece.values, cuts[name])
                    tensors[name] = piece if self.division.rank else whole

    @property
    def _divided_kinds(self) -> set[str]:
        return {kind for kind, part in self.parts if isinstance(part, DividedState)}

    def check_loaded(self, warn_once: Callable[[str, type[Warning]], None]) -> None:
        """Call it before each step. Only a load can have trained the optimizer before the first."""
        self._is_new = False
        if not self.expected:
            return
        missing = " and ".join(sorted(self.expected))
        self.expected = set()
        if _is_trained(self._optimizer):
            warn_once(
                "the optimizer's state was loaded, but not the method's, which starts with empty "
                f"{missing}: pass the method to mt.Checkpoints, or save and load the result of its "
                "stateful(). If it is new to this run, load the optimizer before you add it",
                MPITrainUserWarning,
            )

    def residual_norm(self) -> float:
        return hypot(*(part.norm() for kind, part in self.parts if kind in RESIDUALS))

    def is_still_averaged(self, checksum: Callable[[], int | None]) -> bool:
        """Say whether no rank has stepped since `average`, and some values are equal. Collective.

        checksum() returns their digest, or None if it is unknown.
        """
        own = checksum() if self.averaged else None
        values = [1, 0, 0] if own is None else [0, own, -own]
        maxima = torch.tensor(values, dtype=torch.float64, device="cpu")
        unknown, highest, negated_lowest = self._comm.all_reduce(maxima, "max").tolist()
        return not unknown and bool(highest == -negated_lowest)

    def average(self, mean: Callable[[Tensor], None]) -> None:
        """Average the residuals with the in-place all-reduce `mean`, or clear them."""
        self._transport.clear_rounding_errors()
        for kind, part in self.parts:
            if kind in self._cleared_kinds:
                part.clear()
            if kind in RESIDUALS:
                part.average(mean)
        self.carryover.average(mean)
        self.gather_pieces()
        if self._is_new and any(codec.feedback for codec in self._codecs.values()):
            self.expected.add("residuals")  # `full_state_dict` may be the template of a load
        self.averaged = True

    def collect(self) -> dict[str, Any]:
        """Return what a checkpoint holds, which is equal on all ranks after `average`."""
        loaded = self._loaded if self._rounds.has_local_steps else {}
        kept = {kind: dict(tensors) for kind, tensors in loaded.items()}
        current = [(kind, state.state_dict(self._names)) for kind, state in self.parts]
        for kind, tensors in (*current, *self.carryover.state_dict(self._names).items()):
            kept.setdefault(kind, {}).update(tensors)
        state = {"rounds": self._rounds.state(), "kept": kept}
        if replica := self._model_average.state_dict():
            state["replica"] = replica
        return state

    def load(self, saved: dict[str, Any]) -> list[str]:
        """Load what `collect` has returned; return descriptions of the parts that are dropped."""
        own = {unwrapped_name(name): name for name in self._names}
        names = {split_key(key)[1] for held in saved.get("kept", {}).values() for key in held}
        if others := names.difference(self._names):  # saved with other wrappers
            saved = renamed(saved, {name: own.get(unwrapped_name(name), name) for name in others})
        self._model_average.load_state_dict(saved.get("replica", {}))
        self._rounds.load(saved.get("rounds", {}))
        self._transport.clear_rounding_errors()
        used, unused = split_state(self._read(saved.get("kept", {})), self._names, self._uses)
        self.expect_nothing()
        registered = "gradients", CODEC, outer_momentum.KIND, *self._divided_kinds  # from the start
        self._loaded = {kind: tensors for kind, tensors in used.items() if kind not in registered}
        for kind, state in self.parts:
            state.load_state_dict(self._names, used.get(kind, {}))
        self.carryover.replace()
        if not self._traits.sends_gradients and self._options["schedule"] not in DEFERRED:
            for kind in CARRIED:
                self.carryover.add(kind, unused.pop((kind, ""), {}))
        return describe_unused(unused)

    def _read(self, kept: dict[str, dict[str, Any]]) -> State:
        """Read each `StoredTensor`, except those of which a divided part reads its own piece."""
        indices = {name: index for index, name in enumerate(self._names)}
        divided = self._divided_kinds

        def read(kind: str, key: str, tensor: Any) -> Any:
            is_divided = kind in divided and key in indices and self._uses(kind, "", indices[key])
            return tensor.whole() if isinstance(tensor, StoredTensor) and not is_divided else tensor

        return {
            kind: {key: read(kind, key, tensor) for key, tensor in tensors.items()}
            for kind, tensors in kept.items()
        }

    def state_dict(self) -> dict[str, Any]:
        """Return `collect` with the parameter names, and with its owner if it is rank-specific."""
        if not self._rounds.resumable:
            warn(
                "state_dict() lacks the updates that this synchronizer has in flight: "
                "call synchronize() on all ranks first, or save with mt.Checkpoints",
                ResultWarning,
            )
        state = self.collect()
        for kind in {kind for kind, _ in self.template}.intersection(CARRIED):
            # DCP then loads the count into a new state, for `_check_complete`.
            state["kept"].setdefault(kind, {}).setdefault(STEPS_KEY, torch.tensor(0, device="cpu"))
        if self._empty_kinds(state):
            state[INCOMPLETE] = {}
        owner = [self._comm.rank, self._comm.size] if self._is_per_rank(state["kept"]) else None
        return {**state, "names": list(self._names), "owner": owner}

    def _is_per_rank(self, kept: State) -> bool:
        """Say whether this rank's state may differ from that of the others.

        A part of divided state always does. Residuals and replicas do until they are averaged.
        """
        if any(outer_momentum.OWNER_KEY in tensors for tensors in kept.values()):
            return True
        if self._comm.size == 1 or self.averaged:
            return False
        has_residuals = any(kept.get(kind, {}).keys() - {STEPS_KEY} for kind in RESIDUALS)
        return has_residuals or self._replicas_differ()

    def _replicas_differ(self) -> bool:
        holders = state_holders(self._optimizer) if self._rounds.local else ()
        return any(any(each.state.values()) for each in holders) or not self._rounds.in_sync

    def pack(self, state: dict[str, Any], **more: Any) -> dict[str, Any]:
        """Return the result of `state_dict` in the form that `dcp_state` describes."""
        return pack(state, self.saved_template, **more) | self.per_rank(state)

    def unpack(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return what `pack` was given. DCP does not read the residuals that a save would clear."""
        return unpack(state, optional=self._cleared_kinds)

    def per_rank(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return the entry that lets DCP store each rank's residuals, if nothing else differs."""
        if not any(kind in CARRIED for kind, _ in self.template):
            return {}
        own = state if state["owner"] and not self._replicas_differ() else None
        return {"ranks": under_own_key(own, self._place(state))}

    def _place(self, state: dict[str, Any]) -> list[int]:
        shard, shards = state.get("shard", (0, 1))
        return [self._comm.rank * shards + shard, self._comm.size * shards, shards]

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load what `state_dict` has returned. Parameters match by position, as in torch."""
        common = {key: value for key, value in state.items() if key not in ("ranks", "shards")}
        state = from_own_key(state.get("ranks", {}), self._place(state)) or common
        if INCOMPLETE in state:
            self._check_complete(state)
        names = dict(zip(state["names"], self._names, strict=False))
        owner = state["owner"]
        rank = self._comm.rank
        size = self._comm.size
        copied = renamed(self._copy(state), names)
        if owner and self.division and (residuals := copied["kept"].get("moves")):
            # A rank's own residuals are partial, also those of an undivided run.
            residuals.setdefault(outer_momentum.OWNER_KEY, torch.tensor(owner, device="cpu"))
        dropped = self.load(copied)
        self.averaged = owner is None
        if dropped and rank == 0:
            LOG.info("load_state_dict drops what this run does not use: %s", "; ".join(dropped))
        if owner not in (None, [rank, size]) and rank < 2:
            sharded = outer_momentum.OWNER_KEY in state["kept"].get(outer_momentum.KIND, {})
            lost = "local steps and outer momentum" if sharded else "residuals and local steps"
            warn(
                f"rank {rank} of {size} loads the state_dict() of rank {owner[0]} of {owner[1]}, "
                f"so the {lost} of the other ranks are lost, with any optimizer state of their "
                "own: save one on each rank, or call full_state_dict() on all ranks and save that; "
                f"{USE_STATEFUL}",
                ResultWarning,
            )

    def _copy(self, state: dict[str, Any]) -> dict[str, Any]:
        """Copy `state`, which may view our own buffers. A divided part copies its pieces itself."""
        held = (state["kept"].get(kind, {}) for kind in self._divided_kinds)
        return copy.deepcopy(state, {id(x): x for tensors in held for x in tensors.values()})

    def _empty_kinds(self, state: dict[str, Any]) -> list[str]:
        """Return the kinds of state that a save stores, and of which `state` has no tensor."""
        kinds = sorted({kind for kind, _ in self.saved_template})
        return [kind for kind in kinds if not state["kept"].get(kind, {}).keys() - {STEPS_KEY}]

    def _check_complete(self, state: dict[str, Any]) -> None:
        """Raise UsageError if DCP has read counts into `state`, but no tensors."""
        for kind in self._empty_kinds(state):
            if self._counts_rounds(state, kind):
                what = kind if kind == outer_momentum.KIND else "residuals"
                refuse(
                    "dropped_state",
                    f"the loaded state counts finished rounds but has no {what}: dcp.load reads "
                    "only the tensors that its template already has. Load this checkpoint with "
                    "stateful().load(checkpoint_id, key), on all ranks",
                )

    def _counts_rounds(self, state: dict[str, Any], kind: str) -> bool:
        """Say whether `state` counts finished rounds, which would have left tensors of `kind`."""
        if kind != outer_momentum.KIND:
            is_used = any(self._uses(kind, "", index) for index in self._codecs)
            return is_used and bool(state["kept"].get(kind, {}).get(STEPS_KEY))
        rounds = state.get("rounds", {})
        progress = rounds.get("way", {})
        is_after_round = rounds.get("steps", 0) > self._traits.start and "age" not in progress
        return bool(is_after_round or progress.get("rounds"))

    def _uses(self, kind: str, note: str, index: int) -> bool:
        """Say whether saved state of this kind is of use for parameter number `index`."""
        if kind == CODEC:
            codec = self._traits.codec
            return self._comm.size > 1 and codec is not None and codec.feedback
        if not self._keeps_kind(kind):
            return False
        if kind not in RESIDUALS:
            return True
        codec = self._codecs.get(index)
        if codec is None:
            return False
        if note:
            return note in compressors.traits_of(codec).state_names
        return codec.feedback

    def _keeps_kind(self, kind: str) -> bool:
        """Say whether the method keeps state of this kind, at this point of the training."""
        traits = self._traits
        if kind == "gradients":
            is_compressed = self._transport.residuals is not None
            return is_compressed and (traits.sends_gradients or not self._rounds.local)
        if kind not in RESIDUALS and kind in dict(self.parts):
            return True
        sends_deltas = self._rounds.has_local_steps and not traits.sends_gradients
        return sends_deltas and kind in traits.state_kinds


def _is_trained(optimizer: Any) -> bool:
    holders = () if optimizer is None else state_holders(optimizer)
    return any(_has_trained(slots) for each in holders for slots in each.state.values())


def _has_trained(slots: Any) -> bool:
    """Judge a parameter's optimizer state. DCP creates it by one step, and Adagrad without any."""
    if not isinstance(slots, dict):
        return False
    if "step" in slots:
        return bool((torch.as_tensor(slots["step"]) > 1).all())
    moments = (slots.get(key) for key in ("momentum_buffer", "momentum", "exp_avg"))
    return any(torch.is_tensor(x) and bool(shard_of(x).to_dense().any()) for x in moments)


def renamed(state: dict[str, Any], names: dict[str, str]) -> dict[str, Any]:
    """Return `state` with other parameter names in its keys, "NAME" or ":note:NAME"."""

    def rename(key: str) -> str:
        name = split_key(key)[1]
        return key.removesuffix(name) + names.get(name, name)

    kept = {kind: {rename(k): v for k, v in held.items()} for kind, held in state["kept"].items()}
    return {**state, "kept": kept}
