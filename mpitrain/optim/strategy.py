"""Methods: the compressor and the synchronizer of one optimizer, joined.

    gradients --> transport: bsp, or coded before it --> talks --> lanes
    step()    --> rounds: every step, or periodic    --> replica --> a transport of its own

What both keep between steps is here, for `step`, `zero_grad` and checkpoints.
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Any
from weakref import WeakKeyDictionary

import torch

from mpitrain import compressors
from mpitrain.compressors import Compressor, RankContext, ResidualBuffer
from mpitrain.compressors.cast import Auto
from mpitrain.compressors.error_feedback import STEPS_KEY
from mpitrain.compressors.pipeline import Pipeline
from mpitrain.compressors.selection import dominant_compressor, max_phases
from mpitrain.compressors.stats import Meter, Traffic
from mpitrain.errors import UsageError
from mpitrain.gradients.buffers import Buffers
from mpitrain.optim.compression_tuner import Tried, Worth
from mpitrain.optim.residual_carryover import Debts, parted, told
from mpitrain.synchronizers.bsp import BSP
from mpitrain.synchronizers.compressed import CompressedTransport
from mpitrain.synchronizers.local_base import LocalRounds, UnsyncedWarning
from mpitrain.synchronizers.optimizer_state import average_optimizer_state
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools
from mpitrain.synchronizers.scheduler_sync import SchedulerSync
from mpitrain.utils.user_code import warn

_on_node: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()  # a Communicator: that of a node
RESIDUALS = ("gradients", "moves")  # what is kept that each rank has of its own


class Method:
    """How the replicas of `model` are kept together, whose parameters are called `names`.

    optimizer: the wrapped one. options: those of ours, checked. companions: its schedulers and
    scaler. feed(travel): called when gradients stop travelling, and when they do again.
    Collective, for the lanes that it makes.
    """

    def __init__(
        self,
        comm: Any,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        names: Sequence[str],
        options: Mapping[str, Any],
        companions: SchedulerSync,
        feed: Callable[[bool], None],
    ) -> None:
        if hasattr(options["synchronizer"], "check"):
            options["synchronizer"].check(comm.size, options["compressor"])
        params = [param for group in optimizer.param_groups for param in group["params"]]
        self.on_device = any(param.device.type != "cpu" for param in params)
        self._nodes = getattr(options["synchronizer"], "between", "ranks") == "nodes"
        self.within = _node_of(comm) if self._nodes else comm  # whose gradients travel
        self.control = None if self._nodes else comm.control  # to which backwards tell
        self.on_begin = self.control.start if self.control else _nothing
        self.lane = self.within.lane("buckets")
        self._beside = [self.within.lane("flags")] if self.on_device else []
        plain = BSP(self.lane, options["algorithm"], *self._beside)
        self.buffers = Buffers(model, options["buffers"], self.lane)
        self.lanes: list[Any] = []  # of all ranks
        self._all = self.lane
        self.rounds: Rounds = EveryStep()
        self.codes: dict[int, Compressor] = {}
        self.transport: Any = plain  # of gradients
        self._names, self._companions, self._comm = names, companions, comm
        self._model, self._params = model, params
        self._unchecked = 0  # steps, see `due`
        self._nbytes = sum(param.nbytes for param in params if param.requires_grad)
        self._meter = Meter(comm.size)
        self._worth: Worth | Tried | None = None
        self._debts = Debts(params, self._scale)
        self._loaded: dict[str, Any] = {}  # of a checkpoint, for what is not there yet
        self._end_talks: Callable[[], None] = _nothing
        self._kept: list[tuple[str, ResidualBuffer]] = []  # with what it is
        compressor, synchronizer = options["compressor"], options["synchronizer"]
        self._sends_gradients = getattr(synchronizer, "sends_gradients", False)
        self.stateful = bool(compressor or synchronizer)
        self._averaged = True  # whether all ranks keep the same, as after `level`
        self._pays = not self._sends_gradients and options["schedule"] not in ("priority", "dear")
        self._keeps = () if self._sends_gradients else getattr(synchronizer, "keeps", ("moves",))
        if self.stateful:
            self._combine(options, optimizer, plain, feed)
        code = dominant_compressor(self.codes, params)
        if code is not None and not self._nodes and comm.control.timed:
            self._worth = (
                Tried(code.use, self._largest)
                if isinstance(code, Auto)
                else Worth(
                    plain.start, self.transport.start, self._largest, params[0].device, repr(code)
                )
            )
        for lane in (self.lane, *self._beside, *self.lanes):
            comm.control.apart(lane.lane)

    def _combine(
        self,
        options: Mapping[str, Any],
        optimizer: torch.optim.Optimizer,
        plain: BSP,
        feed: Callable[[bool], None],
    ) -> None:
        """Make what carries messages, and the rounds. Collective."""
        comm, params, names = self._comm, self._params, self._names
        compressor, synchronizer = options["compressor"], options["synchronizer"]
        messages = []
        buffers, dense = self.buffers, plain
        if self._nodes:
            self._all = self._lane("moves")
            buffers = Buffers(self._model, options["buffers"], self._all)
            dense = BSP(self._all, options["algorithm"])
        if compressor is not None and comm.size > 1:
            self.codes = compressors.assign_compressors(compressor, params, names)
            messages = [
                comm.lane(f"messages {number}")
                for number in range(1, 1 + max_phases(self.codes.values(), comm.size))
            ]
            self.lanes += messages
        talks, seat = (
            Pipeline(messages, self._meter, lockstep=synchronizer is not None),
            RankContext(comm.rank, comm.size),
        )
        self._end_talks = talks.wait_all

        def carry(*scale: Callable[[], float]) -> CompressedTransport:
            return CompressedTransport(
                dense, talks, seat, dominant_compressor(self.codes, params), self._meter, *scale
            )

        if comm.size > 1 and not self._nodes:
            self.transport = carry(self._scale)
            self._kept.append(("gradients", self.transport.residuals))
        if synchronizer is not None:
            self.rounds = synchronizer.rounds(
                Tools(
                    comm,
                    optimizer,
                    params,
                    self.codes,
                    buffers,
                    self._meter,
                    partial(self._feed, feed),
                    partial(self._carrying, carry),
                    self._keep,
                    self._lane,
                    self._companions,
                )
            )

    @property
    def feeds(self) -> bool:
        """Whether gradients travel in each backward, to begin with."""
        return self.within.size > 1 and (self._nodes or not self.rounds.local)

    def last_with(self, owner: Any) -> None:
        """Look after the model while `owner` lives; then give back lanes, but for `lane`."""
        if isinstance(self.rounds, LocalRounds) and self._comm.rank == 0:
            UnsyncedWarning(self.rounds).watch(self._model, owner)
        for comm, lanes in ((self.within, self._beside), (self._comm, self.lanes)):
            for lane in lanes:
                weakref.finalize(owner, comm.retire, lane, _nothing).atexit = False

    def _carrying(self, carry: Callable[[], CompressedTransport]) -> CompressedTransport:
        """Return a new transport for moves, or for gradients that go another way from here on."""
        made = carry()
        if self._sends_gradients:
            made.residuals = self.transport.residuals
        else:
            self._keep("moves", made.residuals)
        return made

    def _feed(self, feed: Callable[[bool], None], travel: bool) -> None:
        """Gradients are to travel to all ranks from here on, or no more. Local, on all ranks."""
        feed(travel)
        if (
            isinstance(self.transport, CompressedTransport)
            and not travel
            and not self._sends_gradients
        ):
            self._debts.take("gradients", self.transport.residuals.release())

    def _keep(self, what: str, kept: ResidualBuffer) -> None:
        """Take into checkpoints what a method keeps by parameter, and there is more now."""
        kept.load_state_dict(self._names, self._loaded.get(what, {}))
        self._kept.append((what, kept))

    def _lane(self, name: str) -> Any:
        """Return a lane for the synchronizer alone."""
        self.lanes.append(self._comm.lane(name))
        return self.lanes[-1]

    @property
    def layout(self) -> dict[str, Any]:
        """How the arena is cut for it."""
        if not self.codes or self._nodes:
            return {}
        return {"codes": self.codes, "apart": True, "part": inf}

    def check_scale(self, scale: Any) -> None:
        """Raise if losses are scaled and nobody has said by what. scale: that of the last step."""
        if (
            scale is not None
            and self._companions.scaler is None
            and any(
                code.feedback or getattr(code, "absolute", False) for code in self.codes.values()
            )
        ):
            raise UsageError(
                "this compressor must know by what GradScaler multiplies gradients, "
                "for what it keeps or sends is without that: pass it, "
                "DistributedOptimizer(..., scaler=scaler)"
            )

    def _largest(self, values: torch.Tensor) -> None:
        self.lane.all_reduce(values, op="max", what="prices").wait()

    def _scale(self) -> float:
        scaler = self._companions.scaler
        return scaler.get_scale() if scaler is not None else 1.0

    # -- from step to step -----------------------------------------------------------------------

    def update(self, step: Callable[[Any], Any], closure: Any, handed: dict[str, Any]) -> Any:
        """Call step(closure), which updates the parameters; return its result.

        handed: the attributes of the optimizer, where a GradScaler leaves what it knows.
        """
        rounds, step = self.rounds, self._debts.update(step)
        if not rounds.local or not isinstance(rounds, LocalRounds):
            return step(closure)
        return rounds.update(step, closure, handed)

    def step(self) -> bool:
        """The parameters are updated: what its passes have left behind counts. Collective.

        Returns whether a round has ended, which the ranks do together.
        """
        if self._codes_gradients:
            self.transport.residuals.commit()
        self._averaged = False
        met = self.rounds.step()
        self._meter.step(self._nbytes)
        if met and self._worth is not None:
            self._worth.step(tells=self._comm.rank == 0)
        return met

    def made(self, usual: int) -> int:
        """Return how many steps the model has made since this was last called; mostly `usual`."""
        return self.rounds.clerk.pop_steps() if self.rounds.clerk else usual

    def count(self, owner: Any, least: int) -> int:
        """Return how many steps `owner` has made, which is `least` from here on if it is more."""
        owner.steps = max(least, owner.steps + self.made(0))
        return int(owner.steps)

    def finish(self) -> int:
        """End the round; return how many steps that has made. Collective."""
        self.rounds.finish()
        return self.made(0)

    def drop(self) -> None:
        """The gradients are cleared: what has been left behind since the last step is void."""
        self._debts.drop()
        if self._codes_gradients:
            self.transport.residuals.discard()

    @property
    def _codes_gradients(self) -> bool:
        """Whether the passes of this rank leave something behind, and not those of a clerk."""
        return isinstance(self.transport, CompressedTransport) and not self.rounds.local

    @property
    def traffic(self) -> Traffic:
        """What was sent so far."""
        meter = self._meter
        sent = meter.sent if self._kept or self.rounds.local else meter.dense
        residuals = [kept.norm() for what, kept in self._kept if what in RESIDUALS]
        return Traffic(
            int(sent),
            int(meter.dense),
            meter.seconds,
            sum(norm**2 for norm in residuals) ** 0.5,
            self.rounds.drift,
            self._worth.gain if self._worth else 0.0,
            self.rounds.clerk.late if self.rounds.clerk else 0,
        )

    def due(self, every: int) -> bool:
        """Say whether `every` steps have been made since it last was, and all have one model."""
        self._unchecked += 1
        if self._unchecked < every or not self.rounds.level:
            return False
        self._unchecked = 0
        return True

    # -- checkpoints -----------------------------------------------------------------------------

    def level(self, optimizer: torch.optim.Optimizer) -> None:
        """End the round and make equal what each rank has of its own: before a save. Collective."""
        self.rounds.finish()
        self._end_talks()
        if isinstance(self.transport, CompressedTransport):
            self.transport.clear_rounding_errors()

        def mean(flat: torch.Tensor) -> None:
            self._all.all_reduce(flat, what="what is kept").wait()

        for what, kept in self._kept:
            if what in RESIDUALS:
                kept.average(mean)
        self._debts.level(mean)
        if self.rounds.local:
            average_optimizer_state(optimizer, self._comm)
        self._averaged = True

    def state(self) -> dict[str, Any]:
        """Return what a checkpoint holds, after `level` the same on every rank. Local."""
        found: dict[str, Any] = {}
        if isinstance(self.rounds, LocalRounds):  # which may not have asked for it yet
            found = {what: dict(tensors) for what, tensors in self._loaded.items()}
        for what, tensors in (
            *((what, kept.state_dict(self._names)) for what, kept in self._kept),
            *self._debts.named(self._names).items(),
        ):
            found.setdefault(what, {}).update(tensors)
        return {"rounds": self.rounds.state(), "kept": found}

    def load(self, state: dict[str, Any]) -> list[str]:
        """Take what `state` has returned; say what is dropped of it. Local."""
        self.rounds.load(state.get("rounds", {}))
        if isinstance(self.transport, CompressedTransport):
            self.transport.clear_rounding_errors()
        held, rest = parted(state.get("kept", {}), self._names, self._goes_on)
        self._loaded = {what: tensors for what, tensors in held.items() if what != "gradients"}
        for what, kept in self._kept:
            kept.load_state_dict(self._names, held.get(what, {}))
        self._debts.clear()
        for what in RESIDUALS if self._pays else ():
            self._debts.take(what, rest.pop((what, ""), {}))
        return told(rest)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's `state`, with the names that it is keyed by. Local."""
        if not self.rounds.resumable:
            warn(
                "optimizer.state_dict() lacks the updates that this synchronizer has in flight: "
                "call optimizer.synchronize() on all ranks first, or save with mt.Checkpoints"
            )
        state = self.state()
        own = (
            self._comm.size > 1
            and not self._averaged
            and (
                not self.rounds.level
                or any(
                    tensors.keys() - {STEPS_KEY}
                    for what, tensors in state["kept"].items()
                    if what in RESIDUALS
                )
            )
        )
        return {
            **state,
            "names": list(self._names),
            "owner": [self._comm.rank, self._comm.size] if own else None,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a copy of what `state_dict` returned. Parameters match by position, as in torch."""
        names = dict(zip(state["names"], self._names, strict=False))
        state = copy.deepcopy(state)  # its tensors may be views of the buffers that are loaded
        kept = {
            what: {_renamed(key, names): tensor for key, tensor in tensors.items()}
            for what, tensors in state["kept"].items()
        }
        dropped = self.load({**state, "kept": kept})
        self._averaged = state["owner"] is None
        rank, size = self._comm.rank, self._comm.size
        if dropped and rank == 0:
            warn(f"load_state_dict drops what this method does not use: {'; '.join(dropped)}")
        if state["owner"] not in (None, [rank, size]) and rank < 2:
            warn(
                "rank {} of {} loads the state_dict() of rank {} of {}, so the residuals and "
                "local steps of the other ranks are lost: save one on each rank, or call "
                "full_state_dict() on all ranks and save that".format(rank, size, *state["owner"])
            )

    def _goes_on(self, what: str, note: str, index: int) -> bool:
        """Say whether the method goes on with what it was, of one parameter. note: see `Notes`."""
        if what == "gradients":
            here = isinstance(self.transport, CompressedTransport) and (
                self._sends_gradients or not self.rounds.local
            )
        else:
            here = isinstance(self.rounds, LocalRounds) and what in self._keeps
        if what not in RESIDUALS:
            return here
        code: Any = self.codes.get(index)
        return (
            here
            and code is not None
            and (note in getattr(code, "notes", ()) if note else code.feedback)
        )


def _renamed(key: str, names: Mapping[str, str]) -> str:
    """Return a key of `Kept.named`, "NAME" or ":note:NAME", with the name replaced."""
    cut = key.find(":", 1) + 1 if key.startswith(":") else 0
    return key[:cut] + names.get(key[cut:], key[cut:])


def _node_of(comm: Any) -> Any:
    """Return the Communicator of the ranks of this node. Collective, the first time."""
    if comm.node_count == 1:
        return comm
    if comm not in _on_node:
        _on_node[comm] = comm.split(comm.node)
    return _on_node[comm]


def _nothing() -> None:
    """Do nothing, where there is nothing to be done."""
