"""Drives the `Method` of a model whose backward and step torch runs itself, with DDP or FSDP2.

A reducer passes the gradients to the method, and step hooks on the torch optimizer tell it when a
step has happened. A training step calls these methods of `StepHooks`:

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
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from mpitrain import trace
from mpitrain.compressors.stats import Meter
from mpitrain.errors import ResultWarning, UsageError
from mpitrain.optim.consistency import Sample
from mpitrain.optim.hooks.arguments import (
    Arguments,
    check_ranks,
    compare_arguments,
    replaces_step_error,
)
from mpitrain.optim.hooks.discarded_gradients import DiscardedGradients, all_cleared
from mpitrain.optim.hooks.missing_scaler import MissingScalerCheck
from mpitrain.optim.hooks.optimizer_steps import OptimizerSteps
from mpitrain.optim.hooks.overflow import OverflowCheck
from mpitrain.optim.hooks.parallel_model import ParallelModel, Reducer
from mpitrain.optim.method.entry_point import EntryPoint
from mpitrain.optim.method.method import Method
from mpitrain.optim.method.method_weights import MethodWeights
from mpitrain.optim.method.state_format import StateFormat
from mpitrain.runtime.preemption.signals import is_stopping
from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
from mpitrain.synchronizers.protocol import traits_of
from mpitrain.utils import registered_methods, torch_compat
from mpitrain.utils.dynamo import as_called, pauses_compiler, uncompiled
from mpitrain.utils.optimizer_list import members_of, parameters_of
from mpitrain.utils.protocols import Comm
from mpitrain.utils.refusals import refuse
from mpitrain.utils.user_code import warn

_with_optimizer: weakref.WeakSet[StepHooks] = weakref.WeakSet()


class StepHooks(EntryPoint):
    """The `EntryPoint` of a registered method. The constructor is collective.

    Args:
        comm: The ranks that all hold `weights`.
        meter: It may hold earlier counts.
        warns: False if another rank warns for this one.
    """

    wraps_optimizer = False

    def __init__(
        self,
        *,
        arguments: Arguments,
        model: ParallelModel,
        comm: Comm,
        weights: MethodWeights,
        state_format: StateFormat,
        meter: Meter | None = None,
        warns: bool = True,
    ) -> None:
        check_ranks(arguments, comm)
        compare_arguments(arguments, comm)
        optimizer = arguments.optimizer
        # The method's cleanup refers to the SchedulerSync, and the optimizer's hooks refer to us.
        weak_optimizer: Any = None if optimizer is None else weakref.proxy(optimizer)
        self.method = method = Method(
            entry_point=self,
            comm=comm,
            weights=weights,
            optimizer=optimizer,
            options=arguments.options,
            scheduler_sync=SchedulerSync(weak_optimizer, arguments.scaler),
            reduce_gradients=lambda on: None,  # the reducers ask the rounds in each backward
            state_format=state_format,
            meter=meter,
        )
        method.checks.warns &= warns
        communication = method.communication
        method.cleanup.callback(
            communication.gradient_comm.retire, communication.channel, lambda: None
        )

        self._model = model
        self._params = arguments.params
        self._optimizer = optimizer
        self._given_optimizer = arguments.given_optimizer
        self._steps = OptimizerSteps(optimizer, arguments.params, weights.params, method.faults)
        self._missing_scaler = MissingScalerCheck(arguments.scaler)
        self._overflow = OverflowCheck(method, model, arguments.scaler, self._missing_scaler)
        self._discarded = self._follow_discards()
        self._awaits_step = False  # a backward has ended, which the program may use or discard
        self._sample: Sample | None = None  # from the end of the last round of local steps

        self._reducer = self._hook_backward(arguments)
        self._release_earlier_methods()
        self._hook_optimizer_steps()
        registered_methods.add(method, arguments.params)
        method.drift.add_outside(arguments.given_optimizer, weights.model)
        method.watch_model(weights.model, "state")

    # -- the registration ------------------------------------------------------------------------

    def _follow_discards(self) -> DiscardedGradients | None:
        residuals = self.method.communication.transport.residuals
        if self._optimizer is not None or not self.method.keeps_state or residuals is None:
            return None
        return DiscardedGradients(self._params, residuals)

    def _hook_backward(self, arguments: Arguments) -> Reducer:
        """Connect the method to the model, unless the built method shows that they do not fit."""
        method = self.method
        synchronizer = arguments.options["synchronizer"]
        try:
            if method.rounds.replaces_step and traits_of(synchronizer).replaces_step is None:
                raise replaces_step_error(synchronizer)
            return self._model.hook_backward(method, self._before_gradient, self._end_backward)
        except UsageError:
            method.cleanup.close()
            raise

    def _release_earlier_methods(self) -> None:
        """Release those of an earlier DDP wrapper, as when a framework trains twice. Local."""
        own_ids = set(map(id, self._params))
        for other in list(_with_optimizer):
            if not own_ids.isdisjoint(map(id, other._params)):
                other.method.release()

    def _hook_optimizer_steps(self) -> None:
        """Follow the steps of our own optimizers, or without any those of all in the process."""
        if self._optimizer is None:
            _without_optimizer().add(self)
            return
        _with_optimizer.add(self)
        cleanup = self.method.cleanup
        for member in members_of(self._optimizer):
            cleanup.callback(member.register_step_pre_hook(self._before_step).remove)
            cleanup.callback(member.register_step_post_hook(self._after_step).remove)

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
            self._missing_scaler.check_postponed()
        self._missing_scaler.drop_postponed()

    def _end_backward(self, gradients: list[Tensor]) -> None:
        """Keep this backward for the step, unless `gradients` have overflowed. Collective."""
        if self._optimizer is not None and self._model.is_out_of_batches():
            raise UsageError(
                "DDP's join() runs no optimizer steps on a rank without batches: use "
                "register_compression without optimizer=, or DistributedOptimizer.join()"
            )
        if self.method.rounds.local:
            is_finite = self._overflow.check_local(gradients)
        else:
            is_finite = self._overflow.check_averaged(gradients)
        if self._steps.are_several and self._overflow.scales_loss():
            self._steps.overflowed = not self._model.finite_on_all_ranks(gradients)
        if is_finite:
            self._missing_scaler.after_backward(gradients)
            self._awaits_step = True
            self._reducer.accumulating = True
        else:
            self._discard_backward()
        if self._optimizer is None:
            self._assume_step(is_finite)

    @pauses_compiler
    def _before_step(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Prepare the method for the update of one optimizer."""
        method = self.method
        if not self._awaits_step and _only_creates_state(optimizer, args, kwargs):
            if method.rounds.local:
                method.rounds.before_update(None)  # or it would count as a write to the weights
            return
        steps = self._steps
        self._model.follow_parameters()
        if not (steps.in_step or steps.stepped or method.rounds.local):
            method.drift.expect_message(self._optimizer)
        self._prepare_update(args, kwargs)
        steps.in_step = True
        with steps.untoggled():
            method.rounds.begin()

    @torch_compat.never_compile
    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        """End the training step if `optimizer` is the last one of the model to step."""
        steps = self._steps
        rounds = self.method.rounds
        if rounds.local:
            rounds.after_update()
        is_counted = steps.end(optimizer)
        if not is_counted:
            rounds.before_program()
            return
        self._missing_scaler.after_step(self._params)
        if steps.all_have_stepped():
            with steps.untoggled():
                self._end_step()
        else:
            rounds.before_program()
        steps.check_none_rests(optimizer)
        self.method.faults.raise_noted()

    @torch.no_grad()
    def _end_step(self) -> None:
        """Commit the residuals, and end the round if it is due. Collective."""
        method = self.method
        self._clear_step()
        if self._model.owns_buffers and not method.rounds.local:
            method.communication.buffers.synchronize()
        method.note_update()
        round_ended = method.commit_and_synchronize()
        if round_ended and method.rounds.local:
            self._compare_replicas()
        if trace.on:
            method.byte_counts.trace()

    # -- the parts of a backward -----------------------------------------------------------------

    def _discard_backward(self) -> None:
        """Forget the backward passes after the last step, and their residuals."""
        self._awaits_step = False
        self._reducer.accumulating = False
        self.method.discard_backward()

    def _sees_skipped_step(self) -> bool:
        if self.method.rounds.local and not self.method.carryover.pending:
            # Only a warning depends on it, and to find zeros the host would wait for the GPU.
            return all(param.grad is None for param in self._params)
        return all_cleared(self._params)

    def _assume_step(self, is_finite: bool) -> None:
        """Without step hooks, count a finite backward as a step, and prepare its rollback."""
        if is_finite:
            self._end_step()
        if self._discarded is None:
            return
        self._awaits_step = True
        if self._model.is_out_of_batches():  # only the other ranks see the steps
            self._discarded.forget()
        elif is_finite:
            self._discarded.after_commit()

    # -- the parts of an optimizer's step --------------------------------------------------------

    def _before_any_step(self, optimizer: Optimizer) -> None:
        """Without step hooks of our own, torch calls this for every optimizer of the process."""
        method = self.method
        if self._discarded is not None:
            self._discarded.before_step(optimizer)
        if method.is_open:
            is_ours = optimizer in members_of(self._given_optimizer)
            method.drift.sample(optimizer, others=is_ours)
            method.drift.expect_message(optimizer)
            self._missing_scaler.after_step(self._params)
            method.faults.raise_noted()

    def _prepare_update(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Tell the method of the update, and put the closure that it returns into `kwargs`."""
        given = kwargs.get("closure")  # Lightning's; a positional one may be something else
        method = self.method
        closure = method.before_step(
            closure=as_called(given) if given else given,
            reduced=lambda: self._awaits_step and len(args) == 1,
            first=not self._steps.stepped,
        )
        if method.rounds.local:
            closure = method.rounds.before_update(closure)
        if closure is not None and closure is not given:
            kwargs["closure"] = uncompiled(closure)

    def _clear_step(self) -> None:
        """Forget the backward passes and the updates of the step that is ending."""
        self._steps.stepped.clear()
        self._awaits_step = False
        self._reducer.accumulating = False
        self._missing_scaler.drop_postponed()

    def _compare_replicas(self) -> None:
        """After local steps, report a mismatch that the round has shown. Set the next checksum."""
        rounds = self.method.rounds
        if self._sample is not None and rounds.checksums_differ:
            self._sample.report()
        self._sample = self.method.drift.take()
        rounds.checksum = self._sample.checksum if self._sample else 0

    # -- `EntryPoint` ----------------------------------------------------------------------------

    @property
    def within_step(self) -> bool:
        return bool(self._steps.stepped)

    def expose_weights(self) -> None:
        self._model.expose_weights()

    def synchronizing(self, gradients: bool) -> AbstractContextManager[None]:
        return self._between_steps()

    def saving(self) -> AbstractContextManager[None]:
        if self._discarded is not None:
            self._discarded.roll_back(for_save=True)
        return self._between_steps()

    def closing(self) -> AbstractContextManager[None]:
        return self._between_steps()

    @contextmanager
    def _between_steps(self) -> Iterator[None]:
        """Count a step that only some optimizers have taken, before a synchronization."""
        self._model.expose_weights()
        with self._steps.untoggled():
            if self._steps.stepped:
                with self.method.model_average.on_replica():
                    self._end_step()
            self._model.before_synchronizing(self.method)
            yield
        self.method.byte_counts.trace()  # no step may follow

    def before_state_dict(self) -> None:
        if self._discarded is not None:
            self._discarded.roll_back()
        if not self._steps.stepped:
            return
        text = "state_dict() lacks a step of only some optimizers: call synchronize() first"
        if is_stopping():
            warn(text, ResultWarning)
        else:
            refuse("dropped_state", text)

    def after_load(self) -> None:
        self._steps.stepped.clear()
        if self._discarded is not None:
            self._discarded.forget()

    def detach(self) -> None:
        _with_optimizer.discard(self)
        registered_methods.remove(self.method)
        self._reducer.release()
        self._model.release()


def _only_creates_state(optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Recognize the step by which torch.distributed.checkpoint creates optimizer state.

    That step has no backward before it, no closure, lr=0, and gradients that are zero.
    """
    has_closure = any(x is not None for x in (*args[1:], *kwargs.values()))
    if has_closure or any(group.get("lr", 1) for group in optimizer.param_groups):
        return False
    return all_cleared(parameters_of(optimizer))


@cache
def _without_optimizer() -> weakref.WeakSet[StepHooks]:
    """Return those that see the steps of all optimizers. The first call registers the hook."""
    followers: weakref.WeakSet[StepHooks] = weakref.WeakSet()

    def notify(optimizer: Optimizer, *_: object) -> None:
        for follower in followers:
            follower._before_any_step(optimizer)

    register_optimizer_step_pre_hook(torch_compat.disable_dynamo(notify))
    return followers
