"""Runs a compressor or synchronizer for a model whose backward torch controls, with DDP or FSDP2.

A reducer passes the gradients to the `Strategy`, and step hooks on the torch optimizer tell it when
a step has happened. A training step calls these methods of `RegisteredMethod`:

    backward()  _before_gradient   if the program has skipped the last step, discard its residuals
                _end_backward      keep this backward for the step, or discard it after an overflow
    step()      _before_step       prepare the method for the update
                _after_step        once every optimizer of the model has stepped, call
                  _end_step        commit the residuals, and end the round if it is due

A compressor that was registered with no optimizer, or with a list of them, has no step hooks of its
own. Then `_end_backward` calls `_end_step`, and `DiscardedGradients` rolls back what no optimizer
has used.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache
from math import nan
from types import SimpleNamespace
from typing import Any, Protocol

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from mpitrain import compressors, trace
from mpitrain.comm.comparison import check_equal
from mpitrain.compressors.stats import Meter, Traffic
from mpitrain.errors import MPITrainUserWarning, ResultWarning, UsageError
from mpitrain.optim.consistency import Sample
from mpitrain.optim.hooks.discarded_gradients import DiscardedGradients, all_cleared
from mpitrain.optim.hooks.missing_scaler import MissingScalerCheck, all_finite
from mpitrain.optim.method.dcp_state import Stateful, pack
from mpitrain.optim.method.strategy import Strategy
from mpitrain.optim.optimizer import DistributedOptimizer
from mpitrain.optim.options import Options, check_combination, check_momentum, resolve_method
from mpitrain.runtime import handled
from mpitrain.runtime.preemption.signals import is_stopping
from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
from mpitrain.synchronizers.protocol import traits_of
from mpitrain.utils import registered_methods, torch_compat
from mpitrain.utils.checkpointable import Checkpointable, CheckpointTraits
from mpitrain.utils.dtensors import is_dtensor
from mpitrain.utils.dynamo import as_called, pauses_compiler, uncompiled
from mpitrain.utils.optimizer_list import OptimizerList, check_not_zero, members_of, parameters_of
from mpitrain.utils.refusals import refuse
from mpitrain.utils.user_code import warn

_states: weakref.WeakSet[RegisteredMethod] = weakref.WeakSet()  # those with step hooks
UNMATCHED_STEPS = 100  # of one optimizer while another rests; a GAN's critic takes no more
Parameters = dict[str, torch.nn.Parameter]


class Reducer(Protocol):
    accumulating: bool  # whether an earlier backward of this step has been reduced

    def release(self) -> None: ...


class RegisteredMethod:
    """The base of the states that `register_compression` and `register_synchronizer` return.

    Its constructor only checks the arguments. That of a subclass goes on to register the method,
    and installs hooks that call `_before_gradient` and `_end_backward` in each backward.
    """

    collective_state = True  # `Checkpoints` saves `full_state_dict()` once, not a state per rank
    _reducer: Reducer  # a subclass creates it
    _place: Sequence[int] = ()  # under FSDP2, the number of this rank's shard, and their count
    _origin: Sequence[int] = ()  # see `fsdp_checkpoint.own_stages`

    def __init__(
        self, params: Parameters, optimizer: Any, compressor: Any, synchronizer: Any, scaler: Any
    ) -> None:
        trained = {name: param for name, param in params.items() if param.requires_grad}
        self._names = list(trained)
        self._params = list(trained.values())
        self._scaler = scaler
        self._optimizer: Any = None if optimizer is None else torch_optimizer(optimizer)
        self._given_optimizer: Any = self._optimizer or SimpleNamespace(param_groups=[])
        self._options = resolve_method(compressor, synchronizer)
        self._options.update(schedule="wait_free", algorithm="auto", buffers="local")
        self._check_arguments(trained)
        if self._options["synchronizer"] is None and isinstance(self._optimizer, OptimizerList):
            self._optimizer = None  # `DiscardedGradients` follows each parameter's optimizer
        self._owns_buffers = False  # whether the method keeps the model's buffers equal
        self._optimizer_steps = _OptimizerSteps(self._optimizer)
        self._awaits_step = False  # a backward has ended, which the program may use or discard
        self._sample: Sample | None = None  # from the end of the last round of local steps

    # -- the registration ------------------------------------------------------------------------

    def _check_arguments(self, trained: Parameters) -> None:
        synchronizer = self._options["synchronizer"]
        scaler = self._scaler
        if traits_of(synchronizer).replaces_step:
            raise _replaces_step(synchronizer)
        if scaler is not None and not isinstance(scaler, torch.amp.GradScaler):
            raise UsageError(f"scaler={scaler!r:.60}: pass a torch.amp.GradScaler, or leave it out")
        check_combination(self._options, self._given_optimizer)
        compressors.assign_compressors(self._options["compressor"], self._params, self._names)
        if synchronizer is not None:
            _check_optimizer(self._given_optimizer, trained)

    def _create_strategy(
        self,
        *,
        model: torch.nn.Module,
        comm: Any,
        params: Parameters,
        dtensors: Parameters | None = None,
        meter: Meter | None = None,
        sum_over_shards: Callable[[torch.Tensor], object] = lambda values: None,
    ) -> None:
        """Set up the method on `params`, which all ranks of `comm` hold. Collective."""
        self.comm = comm
        _check_communicator(comm, self._options)
        check_momentum(self._options, self._optimizer, comm)
        self._compare_options(comm)
        self._scaler_check = MissingScalerCheck(self._scaler)

        self._cleanup = ExitStack()  # no callback may refer to this object
        self._release = weakref.finalize(self, self._cleanup.close)
        self._release.atexit = False
        # `_cleanup` refers to `sync`, and the optimizer's hooks refer to this object.
        weak_optimizer: Any = None if self._optimizer is None else weakref.proxy(self._optimizer)
        self._strategy = strategy = Strategy(
            comm=comm,
            model=model,
            optimizer=self._optimizer,
            params=[params[name] for name in self._names],
            names=self._names,
            options=self._options,
            sync=SchedulerSync(weak_optimizer, self._scaler),
            set_hooks=lambda on: None,
            cleanup=self._cleanup,
            others=params,
            dtensors=dtensors,
            meter=meter,
            sum_over_shards=sum_over_shards,
        )
        self._cleanup.callback(
            strategy.communication.gradient_comm.retire,
            strategy.communication.channel,
            lambda: None,
        )
        self._check_rounds_keep_step()

    def _compare_options(self, comm: Any) -> None:
        given = {"scaler": self._scaler is not None, "optimizer": self._optimizer is not None}
        facts = {**self._options, **given}
        check_equal([(name, repr(value)) for name, value in facts.items()], comm)

    def _check_rounds_keep_step(self) -> None:
        """Refuse a synchronizer that replaces `optimizer.step()` but has not declared it."""
        synchronizer = self._options["synchronizer"]
        if self._strategy.rounds.replaces_step and traits_of(synchronizer).replaces_step is None:
            self._release()
            raise _replaces_step(synchronizer)

    def _detach_earlier_states(self) -> None:
        """Close the states of an earlier DDP wrapper, as when a framework trains twice. Local."""
        own_ids = set(map(id, self._params))
        for other in list(_states):
            if not own_ids.isdisjoint(map(id, other._params)):
                other._detach()

    def _hook_optimizer_steps(self) -> None:
        """Follow the steps of our own optimizers, or without any those of all in the process."""
        self._discarded: DiscardedGradients | None = None
        registered_methods.add(self, self._params)
        if self._optimizer is None:
            _without_optimizer().add(self)
            residuals = self._strategy.communication.transport.residuals
            if self._strategy.keeps_state and residuals is not None:
                self._discarded = DiscardedGradients(self._params, residuals)
            return
        _states.add(self)
        for member in members_of(self._optimizer):
            self._cleanup.callback(member.register_step_pre_hook(self._before_step).remove)
            self._cleanup.callback(member.register_step_post_hook(self._after_step).remove)

    def _watch_replicas(self, model: torch.nn.Module) -> None:
        """Warn if parameters outside `model` drift, and of an evaluation or exit within a round."""
        self._strategy.drift.add_outside(self._given_optimizer, model)
        self._strategy.watch_model(model, "state")

    # -- a training step -------------------------------------------------------------------------

    @torch_compat.never_compile
    def _before_gradient(self) -> None:
        """Drop the residuals of a backward whose gradients the program cleared without a step."""
        if not self._awaits_step:
            return
        self._awaits_step = False
        if self._discarded is not None:
            self._discarded.roll_back()
        elif self._sees_skipped_step():
            self._discard_backward()
            self._scaler_check.check_postponed()
        self._scaler_check.drop_postponed()

    def _end_backward(self, gradients: list[torch.Tensor]) -> None:
        """Keep this backward for the step, unless `gradients` have overflowed. Collective."""
        self._check_not_joined()
        if self._strategy.rounds.local:
            is_finite = self._check_local_gradients(gradients)
        else:
            is_finite = self._check_averaged_gradients(gradients)
        if self._optimizer_steps.are_several and self._scales_loss():
            self._optimizer_steps.overflowed = not self._finite_on_all_ranks(gradients)
        if is_finite:
            self._scaler_check.after_backward(gradients)
            self._keep_backward()
        else:
            self._discard_backward()
        if self._optimizer is None:
            self._assume_step(is_finite)

    @pauses_compiler
    def _before_step(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if self._is_real_step(optimizer, args, kwargs):
            self._begin_step(args, kwargs)

    def _begin_step(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Prepare the method for the update of one optimizer."""
        strategy = self._strategy
        if not (self._optimizer_steps.any_has_begun() or strategy.rounds.local):
            strategy.drift.expect_message(self._optimizer)
        self._prepare_update(args, kwargs)
        self._optimizer_steps.begin()
        with self._untoggled():
            strategy.rounds.begin()

    @torch_compat.never_compile
    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        """End the training step if `optimizer` is the last one of the model to step."""
        rounds = self._strategy.rounds
        if rounds.local:
            rounds.after_update()
        is_counted = self._optimizer_steps.end(optimizer)
        if not is_counted:
            return
        self._scaler_check.after_step(self._params)
        if self._optimizer_steps.all_have_stepped():
            with self._untoggled():
                self._end_step()
        self._check_none_rests(optimizer)
        self._strategy.faults.raise_noted()

    @torch.no_grad()
    def _end_step(self) -> None:
        """Commit the residuals, and end the round if it is due. Collective."""
        strategy = self._strategy
        self._clear_step()
        if self._owns_buffers and not strategy.rounds.local:
            strategy.communication.buffers.synchronize()
        strategy.note_update()
        round_ended = strategy.commit_and_synchronize()
        if round_ended:
            self._compare_replicas()
        if trace.on:
            self._trace_traffic()

    # -- the parts of a backward -----------------------------------------------------------------

    def _keep_backward(self) -> None:
        self._awaits_step = True
        self._reducer.accumulating = True

    def _discard_backward(self) -> None:
        """Forget the backward passes after the last step, and their residuals."""
        self._awaits_step = False
        self._reducer.accumulating = False
        self._strategy.zero_grad()

    def _sees_skipped_step(self) -> bool:
        strategy = self._strategy
        if strategy.rounds.local and not strategy.carryover.pending:
            # Only a warning depends on it, and to find zeros the host would wait for the GPU.
            return all(param.grad is None for param in self._params)
        return all_cleared(self._params)

    def _check_not_joined(self) -> None:
        if self._optimizer is not None and self._is_out_of_batches():
            raise UsageError(
                "DDP's join() runs no optimizer steps on a rank without batches: use "
                "register_compression without optimizer=, or DistributedOptimizer.join()"
            )

    def _is_out_of_batches(self) -> bool:
        return False

    def _scales_loss(self) -> bool:
        return self._scaler is not None and self._scaler.is_enabled()

    def _check_averaged_gradients(self, gradients: list[torch.Tensor]) -> bool:
        """Return False for an overflow that would reach the compressor's state. Collective."""
        if not self._strategy.keeps_state:
            return True
        is_finite = self._finite_on_all_ranks(gradients)
        if not is_finite and self._strategy.needs_scale:
            self._scaler_check.suspect("residuals are wrong whenever the loss scale changes")
        return is_finite

    def _finite_on_all_ranks(self, gradients: list[torch.Tensor]) -> bool:
        return all_finite(gradients)  # they are averaged

    def _check_local_gradients(self, gradients: list[torch.Tensor]) -> bool:
        """Return False for an overflow in a local step. Without a scaler, few steps look for it."""
        if self._scales_loss():
            return self._agree_on_overflow(gradients)
        # An overflow must not use up the residuals that are carried over.
        if self._scaler_check.is_early() or self._strategy.carryover.pending:
            return self._scaler_check.check(gradients)
        self._scaler_check.postpone(self._worth_keeping(gradients))
        return True

    def _agree_on_overflow(self, gradients: list[torch.Tensor]) -> bool:
        """Make all ranks skip a local step if one does, so that their rounds end together.

        Returns whether the gradients of all ranks are finite. Collective.
        """
        overflow = torch.tensor([float(not all_finite(gradients))], device="cpu")
        is_finite = not self.comm.all_reduce(overflow, "max").item()
        if not is_finite:
            for gradient in gradients:
                gradient.fill_(nan)
        return is_finite

    def _worth_keeping(self, gradients: list[torch.Tensor]) -> list[torch.Tensor]:
        return gradients  # DDP's buckets, which stay as they are until the next backward

    def _assume_step(self, is_finite: bool) -> None:
        """Without step hooks, count a finite backward as a step, and prepare its rollback."""
        if is_finite:
            self._end_step()
        if self._discarded is None:
            return
        self._awaits_step = True
        if self._is_out_of_batches():  # only the other ranks see the steps
            self._discarded.forget()
        elif is_finite:
            self._discarded.after_commit()

    # -- the parts of an optimizer's step --------------------------------------------------------

    def _before_any_step(self, optimizer: Optimizer) -> None:
        """Without step hooks of our own, torch calls this for every optimizer of the process."""
        if self._discarded is not None:
            self._discarded.before_step(optimizer)
        if self._release.alive:
            is_ours = optimizer in members_of(self._given_optimizer)
            self._strategy.drift.sample(optimizer, others=is_ours)
            self._strategy.drift.expect_message(optimizer)
            self._scaler_check.after_step(self._params)
            self._strategy.faults.raise_noted()

    def _is_real_step(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
        """Return False for the step by which torch.distributed.checkpoint creates optimizer state.

        That step has no backward before it, no closure, lr=0, and gradients that are zero.
        """
        if self._awaits_step:
            return True
        has_closure = any(x is not None for x in (*args[1:], *kwargs.values()))
        if has_closure or any(group.get("lr", 1) for group in optimizer.param_groups):
            return True
        return not all_cleared(parameters_of(optimizer))

    def _prepare_update(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Tell the strategy of the update, and put the closure that it returns into `kwargs`."""
        strategy = self._strategy
        given = kwargs.get("closure")  # Lightning's; a positional one may be something else
        closure = strategy.before_step(
            closure=as_called(given) if given else given,
            reduced=lambda: self._awaits_step and len(args) == 1,
            first=not self._optimizer_steps.stepped,
        )
        if strategy.rounds.local:
            closure = strategy.rounds.before_update(closure)
        if closure is not given:
            kwargs["closure"] = uncompiled(closure)

    @contextmanager
    def _untoggled(self) -> Iterator[None]:
        """Show the method as trainable what is frozen only for another optimizer, as in a GAN."""
        toggled = self._toggled_parameters() if self._optimizer_steps.are_several else []
        for param in toggled:
            param.requires_grad = True
        try:
            yield
        finally:
            for param in toggled:
                param.requires_grad = False

    def _toggled_parameters(self) -> list[torch.Tensor]:
        """Return the method's frozen parameters that their own optimizer has not seen frozen."""
        was_frozen = self._optimizer_steps.was_frozen
        return [
            param  # under FSDP2, the shard of `optimized`
            for param, optimized in zip(self._strategy._params, self._params, strict=True)
            if not param.requires_grad and not was_frozen(optimized)
        ]

    def _check_none_rests(self, optimizer: Optimizer) -> None:
        resting = self._optimizer_steps.count_unmatched(optimizer)
        if resting is not None:
            self._strategy.faults.note(
                "idle_optimizer",
                f"{type(optimizer).__name__} has stepped over {UNMATCHED_STEPS} times and "
                f"{type(resting).__name__} not once, so no round ends and the replicas drift: call "
                "step() of every optimizer, if need be without gradients",
            )

    def _clear_step(self) -> None:
        """Forget the backward passes and the updates of the step that is ending."""
        self._optimizer_steps.stepped.clear()
        self._awaits_step = False
        self._reducer.accumulating = False
        self._scaler_check.drop_postponed()

    def _compare_replicas(self) -> None:
        """After local steps, report a mismatch that the round has shown. Set the next checksum."""
        rounds = self._strategy.rounds
        if not rounds.local:
            return
        if self._sample is not None and rounds.checksums_differ:
            self._sample.report()
        self._sample = self._strategy.drift.take()
        rounds.checksum = self._sample.checksum if self._sample else 0

    def _trace_traffic(self) -> None:
        trace.note("traffic", nbytes=self._strategy.nbytes, other=self._strategy.other_nbytes)

    # -- the public methods ----------------------------------------------------------------------

    @property
    def traffic(self) -> Traffic:
        """The bytes that this rank has sent, compared with dense gradients in every step."""
        return self._strategy.traffic

    @property
    def in_sync(self) -> bool:
        """False within a round of local steps, and once the replicas were found to differ."""
        drift = self._strategy.drift
        within_step = self._optimizer_steps.stepped and not self._strategy.model_average.active
        return self._strategy.in_sync and not (within_step or drift.fired or drift.in_doubt)

    def averaged_model(self) -> AbstractContextManager[None]:
        """Return a context for evaluation, which changes no bit of the training that follows.

        All ranks must enter it. See `DistributedOptimizer.averaged_model`.
        """
        within_step = bool(self._optimizer_steps.stepped)
        return self._open().model_average.temporarily(within_step=within_step)

    @torch_compat.never_compile
    @handled.noting
    def synchronize(self) -> None:
        """End the round of local steps, so that all ranks have the same model. Collective.

        Call it before you write to the weights, as when you load a state dict or merge an adapter,
        and write the same values on all replicas. Otherwise the write counts as training, and the
        outer momentum of a DiLoCo applies it several times.
        """
        with self._between_steps() as strategy:
            strategy.drain()

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's residuals, outer momentum and position in the round. Local.

        As in torch, tensors may be references. Save one state dict per rank.
        """
        return self._strategy.state.pack(self._own_state())

    def _own_state(self) -> dict[str, Any]:
        if self._discarded is not None:
            self._discarded.roll_back()
        if self._optimizer_steps.stepped:
            text = "state_dict() lacks a step of only some optimizers: call synchronize() first"
            if is_stopping():
                warn(text, ResultWarning)
            else:
                refuse("dropped_state", text)
        return self._strategy.state.state_dict()

    @handled.noting
    def full_state_dict(self) -> dict[str, Any]:
        """Return a state dict that is equal on all ranks, and loads on any number of them.

        All ranks must call it. It ends a round of local steps and averages the per-rank state, the
        optimizer's too, so take the state dicts of model and optimizer afterwards.
        """
        if self._discarded is not None:
            self._discarded.roll_back(for_save=True)
        with self._between_steps() as strategy:
            strategy.average()
        return self._own_state()

    def __checkpoint__(self) -> Checkpointable:
        return InCheckpoint(self._strategy, self.comm.size)

    def _state_for_writers(self) -> dict[str, Any]:
        """Return `full_state_dict` for a framework in which at most one rank of a node saves.

        Only the first rank of each node gets divided state whole.
        """
        with self._strategy.state.keeping_pieces():
            state = self.full_state_dict()
        self._strategy.state.join_pieces(state)
        return state

    def stateful(self) -> Stateful:
        """Return an object for another library's checkpoints, to save beside model and optimizer.

        A save ends a round of local steps, so call `synchronize` before anything copies the
        weights. It resumes exactly, and loads on other ranks or meshes.
        """

        def state_dict() -> dict[str, Any]:
            template = self._strategy.state.saved_template
            return pack(self.full_state_dict(), template, origin=self._origin)

        def load_entry(directory: Any, key: str) -> None:
            if state := self._read_entry(directory, key):
                self.load_state_dict(state)
            else:
                self._start_empty()
                self._strategy.checks.warn_once(
                    f"{str(directory)!r} has no entry {key!r}, so any residuals and outer momentum "
                    "start empty: unless the method is new to this run, give the key under which "
                    "dcp.save got its stateful()",
                    MPITrainUserWarning,
                )

        return Stateful(state_dict, self.load_state_dict, load_entry)

    def _read_entry(self, directory: Any, key: str) -> dict[str, Any]:
        from mpitrain.optim.method.dcp_reader import read_entry  # DCP is slow to import

        template = self._strategy.state.template.items()
        return read_entry(directory, key, {("kept", *k): x for k, x in template if is_dtensor(x)})

    def _start_empty(self) -> None:
        self.load_state_dict({"names": [], "owner": None, "rounds": {}, "kept": {}})

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the result of `state_dict` or `full_state_dict`, on all ranks.

        State that this method does not use is dropped, and logged at level INFO.
        """
        self._check_state_dict(state_dict)
        state = self._open().state
        state.load_state_dict(state.unpack(state_dict))
        self._optimizer_steps.stepped.clear()
        if self._discarded is not None:
            self._discarded.forget()

    def _check_state_dict(self, state_dict: dict[str, Any]) -> None:
        if not isinstance(state_dict, dict) or not {"names", "kept"} <= state_dict.keys():
            raise UsageError(f"{state_dict!r:.60} is not the state dict of a registered method")
        if (shard := state_dict.get("shard", self._place)) != self._place:
            raise UsageError(
                f"this state_dict() is of shard {shard[0]} of {shard[1]}, which this rank does not "
                "hold: save one on each rank, or save with mt.Checkpoints"
            )

    def register_for_checkpointing(self, accelerator: Any) -> None:
        """Let `save_state` and `load_state` of Accelerate's `accelerator` resume exactly."""
        from mpitrain.optim.hooks.accelerate_state import register_for_checkpointing

        register_for_checkpointing(self, accelerator)

    def close(self) -> None:
        """Synchronize, and let the model average dense gradients again. Collective.

        Further calls do nothing. `traffic` and `state_dict` remain available.
        """
        if self._release.alive:
            try:
                with self._between_steps() as strategy:
                    strategy.average()
            finally:
                self._detach()

    def _detach(self) -> None:
        _states.discard(self)
        registered_methods.remove(self)
        self._release()
        self._reducer.release()

    @contextmanager
    def _between_steps(self) -> Iterator[Strategy]:
        """Count a step that only some optimizers have taken, before a synchronization."""
        strategy = self._open()
        with self._untoggled():
            if self._optimizer_steps.stepped:
                with strategy.model_average.on_replica():
                    self._end_step()
            yield strategy
        self._trace_traffic()  # no step may follow

    def _open(self) -> Strategy:
        if not self._release.alive:
            raise UsageError(
                "this state is closed, by close() or by a later registration for its parameters"
            )
        return self._strategy


class InCheckpoint(Checkpointable):
    def __init__(self, strategy: Strategy, ranks: int, has_pieces: bool = False) -> None:
        self._strategy, self._ranks, self._has_pieces = strategy, ranks, has_pieces

    def checkpoint_traits(self) -> CheckpointTraits:
        strategy = self._strategy
        return CheckpointTraits(
            ranks=self._ranks,
            has_state=strategy.needs_steps,
            is_within_round=not (strategy.in_sync or strategy.model_average.active),
            has_pieces=self._has_pieces,
        )

    def keeping_pieces(self) -> AbstractContextManager[None]:
        return self._strategy.state.keeping_pieces()

    def restore_pieces(self) -> None:
        self._strategy.state.gather_after_checkpoint()


class _OptimizerSteps:
    """Counts the `step()` calls of a model's optimizers. A training step takes one of each.

    The hooks run twice if a subclass's `step()` calls its parent's, and that counts once. After an
    overflow a GradScaler may skip only some of the optimizers, so none of their steps counts.
    """

    def __init__(self, optimizer: Any) -> None:
        self._members = members_of(optimizer)
        self.are_several = isinstance(optimizer, OptimizerList)
        self.stepped: set[int] = set()  # the ids of those that have stepped in this training step
        self.overflowed = False  # whether the last backward has; only set if they are several
        self._in_step = False  # between an optimizer's hooks
        self._unmatched: Counter[int] = Counter()  # by id, until all have stepped; a save keeps it
        self._frozen: dict[int, bool] = {}  # by parameter id, in the last step of its own optimizer

    def any_has_begun(self) -> bool:
        """Return whether a `step()` has begun in this training step."""
        return self._in_step or bool(self.stepped)

    def begin(self) -> None:
        self._in_step = True

    def end(self, optimizer: Optimizer) -> bool:
        """Note that a `step()` has ended, and return whether it counts."""
        has_begun = self._in_step
        self._in_step = False
        if not has_begun or self.overflowed:
            return False
        self.stepped.add(id(optimizer))
        if self.are_several:
            self._frozen |= {id(x): not x.requires_grad for x in parameters_of(optimizer)}
        return True

    def all_have_stepped(self) -> bool:
        return len(self.stepped) == len(self._members)

    def was_frozen(self, param: torch.Tensor) -> bool:
        """Return whether `param` was frozen in the last step of its own optimizer."""
        return self._frozen.get(id(param), False)

    def count_unmatched(self, optimizer: Optimizer) -> Optimizer | None:
        """Count a step. Return another optimizer if it has just rested for too many."""
        self._unmatched[id(optimizer)] += 1
        resting = [member for member in self._members if id(member) not in self._unmatched]
        if not resting:
            self._unmatched.clear()
            return None
        return resting[0] if self._unmatched[id(optimizer)] == UNMATCHED_STEPS + 1 else None


@cache
def _without_optimizer() -> weakref.WeakSet[RegisteredMethod]:
    """Return the states that see the steps of all optimizers. The first call registers the hook."""
    states: weakref.WeakSet[RegisteredMethod] = weakref.WeakSet()

    def notify(optimizer: Optimizer, *_: object) -> None:
        for state in states:
            state._before_any_step(optimizer)

    register_optimizer_step_pre_hook(torch_compat.disable_dynamo(notify))
    return states


def torch_optimizer(optimizer: Any) -> Optimizer | OptimizerList:
    """Return the argument `optimizer`, which may be a list, as one optimizer."""
    members = list(dict.fromkeys(map(_unwrapped, members_of(optimizer) or [optimizer])))
    return members[0] if len(members) == 1 else OptimizerList(members)


def _unwrapped(optimizer: Any) -> Optimizer:
    """Return `optimizer` without the wrappers of Accelerate and Lightning."""
    while isinstance(getattr(optimizer, "optimizer", None), Optimizer):
        optimizer = optimizer.optimizer
    if isinstance(optimizer, DistributedOptimizer) or not isinstance(optimizer, Optimizer):
        raise UsageError(f"optimizer={optimizer!r:.60}: pass the plain torch optimizer")
    return optimizer


def _replaces_step(method: object) -> UsageError:
    return UsageError(
        f"synchronizer={method!r} replaces optimizer.step(): remove DDP or FSDP2 and use "
        "mt.DistributedOptimizer, or choose 'lean_diloco', 'local_sgd', 'diloco', "
        "'sparse_loco', 'cocod', 'easgd' or 'gossip'"
    )


def _check_communicator(comm: Any, options: Options) -> None:
    """Raise UsageError unless the synchronizer can run on the ranks of `comm`."""
    synchronizer = options["synchronizer"]
    traits = traits_of(synchronizer)
    traits.check(comm.size, options["compressor"])
    if getattr(comm, "single_queue", False) and not traits.same_order:
        raise UsageError(
            f"synchronizer={synchronizer!r} communicates in a different order on each rank, which "
            "this process group cannot: leave out waits, or use mpitrain's backend"
        )


def _check_optimizer(optimizer: Optimizer, named: Parameters) -> None:
    """Raise UsageError unless `optimizer` can take local steps for exactly these parameters."""
    check_not_zero(optimizer)
    stepped = {id(p) for p in parameters_of(optimizer) if p.requires_grad}
    if names := [name for name, param in named.items() if id(param) not in stepped]:
        raise UsageError(
            f"the optimizer lacks parameter {names[0]!r}, and a synchronizer needs the whole "
            "model: pass a list of all its optimizers, or freeze it before you wrap the model"
        )
    if stepped - set(map(id, named.values())):
        raise UsageError(
            "the optimizer has a parameter that FSDP2 or DDP does not synchronize: give such "
            "parameters an optimizer of their own"
        )
