"""The main line: a torch optimizer whose gradients are the mean over all ranks. Read it first.

    optimizer = mpitrain.DistributedOptimizer(torch.optim.AdamW(model.parameters()), model)

    loss.backward()     hooks put gradients into the arena; full buckets leave; backward waits for
                        them and p.grad is the mean           gradients.hooks, gradients.schedule
    optimizer.step()    1 update    the wrapped optimizer reads p.grad                     updates
                        2 meet      if the round ends: in bsp each step does    synchronizers.rounds
                        3 agree     the control word is read; buckets may be cut anew    control
    optimizer.zero_grad()

It joins the parts and holds no idea of its own: gradients (arena, hooks, schedule), methods (what
travels instead, how often the ranks meet), replicas (equal models at the start), communicator.
"""

import weakref

import torch

from mpitrain import trace
from mpitrain.comm import replicas
from mpitrain.comm.announcing import FirstStep
from mpitrain.comm.world import current
from mpitrain.errors import NotInThisVersion, UsageError
from mpitrain.gradients import schedule as schedules
from mpitrain.gradients.arena import BUCKET_BYTES
from mpitrain.gradients.bucket_assignment.trials import Trials, crowded
from mpitrain.gradients.exchange import Gradients
from mpitrain.gradients.hooks import Hooks
from mpitrain.gradients.phases import Phases
from mpitrain.gradients.reducer_state import ChangeTracker
from mpitrain.gradients.rows import exchange_rows, sparse_parameters
from mpitrain.optim import options as choices
from mpitrain.optim import updates
from mpitrain.optim.consistency import Agreement
from mpitrain.optim.joining import Joining
from mpitrain.optim.strategy import Method
from mpitrain.runtime.preemption.signals import polling
from mpitrain.synchronizers.scheduler_sync import SchedulerSync


class DistributedOptimizer(torch.optim.Optimizer):
    """Wrap `optimizer` so that every rank steps with the mean of all ranks' gradients. Collective.

    It is a torch.optim.Optimizer that shares param_groups, state and defaults with the wrapped one,
    so learning-rate schedulers, GradScaler and torch's clip_grad_norm_ work on it. When backward()
    returns, p.grad is the mean over the ranks; a parameter that no rank used keeps p.grad = None.
    n ranks with a batch of b each do what one process does with a batch of n * b, if the loss is a
    mean over the batch. While its bucket travels, inside backward, p.grad is None.
    `optimizer.steps` counts the steps of the model: alike on all ranks after `synchronize()`.

    optimizer: any torch optimizer. model: the Module whose parameters it has; the same on all ranks
    in names, shapes, dtypes and order, which is checked; parameters and buffers are then broadcast
    from rank 0. Parameters that the optimizer does not have are not reduced.
    comm: a Communicator, default that of `mpitrain.init`.
    schedule: when buckets leave, and when parameters are updated: auto (at_end or wait_free: timed
    in the first steps, `layout` tells), at_end, wait_free, priority, dear. In priority and dear
    step() returns before every parameter is there; what touches one that is not waits for it.
    algorithm: auto, library, or a row of `collectives.TABLE["all_reduce"]`; the two halves of an
    all-reduce in dear choose their own.
    bucket_bytes: at most so many bytes travel at once (tensor fusion); at least one parameter.
    auto: the best cut for this model and these links, found in the first steps.
    buffers: "broadcast" (rank 0's, as DDP), "mean" (floating ones averaged) or "local", for the
    persistent buffers; done as each backward ends that reduces gradients, at step() for those that
    another backward still needs.
    check_every: compare the bits of all parameters between the ranks every so many steps; 0: never.
    shard_state: dear keeps the optimizer's state once, each rank its part; False: whole on each.
    compressor: what travels instead of gradients: auto (bf16 if that is faster), a row of
    `compressors.TABLE`, an object such as `TopK(0.05)`, or these by name, {"embed.*": TopK(0.01),
    "*.weight": "int8"}: the first match counts. The rest and small tensors travel as they are.
    synchronizer: bsp (each step waits for the mean of its gradients), or a looser way: a row of
    `synchronizers.TABLE`, or an object, such as `LocalSGD(every=16)`.
    scaler: the program's GradScaler, for error feedback and for synchronizers other than bsp.

    Raises UsageError before any rank communicates; Disagreement, on every rank, if models or
    options differ.
    """

    def __init__(self, optimizer, model, comm=None, schedule="auto", algorithm="auto",
                 bucket_bytes="auto", compressor=None, synchronizer="bsp", shard_state=None,
                 check_every=0, buffers="broadcast", scaler=None, **unknown):
        options = choices.checked(
            unknown, optimizer, model, DistributedOptimizer, schedule=schedule, algorithm=algorithm,
            bucket_bytes=bucket_bytes, compressor=compressor, synchronizer=synchronizer,
            shard_state=shard_state, check_every=check_every, buffers=buffers)
        self.inner = optimizer
        super().__setstate__({})  # what torch does for an optimizer whose state is there already
        self.comm = comm = comm or current()
        if comm.size > 1:
            choices.check_storage(model)
        polling.possible = True
        self.check_every = check_every
        self.steps = 0
        self.asynchronous = getattr(options["synchronizer"], "own_pace", False)
        self._saves = comm.control.saves, comm.control.saves  # asked for up to the last two steps
        params = [p for group in optimizer.param_groups for p in group["params"]]
        self._names = replicas.names(model, params)
        replicas.compare(replicas.facts(model, optimizer, self._names, options), comm)
        replicas.broadcast_parameters(model, comm)
        inside = set(map(id, model.parameters()))
        replicas.broadcast_parameters({i: p for i, p in enumerate(params) if id(p) not in inside},
                                      comm)
        self._hooks = Hooks(params, self._names)
        self.companions = SchedulerSync(optimizer, scaler)
        self._method = Method(comm, model, optimizer, self._names, options, self.companions,
                              self._hooks.feed)
        lane, within = self._method.lane, self._method.within
        first = schedules.AUTO if schedule == "auto" else schedule
        self.gradients = Gradients(
            params, self._names, lane, self._method.transport, schedules.TABLE[first],
            BUCKET_BYTES if bucket_bytes == "auto" else bucket_bytes,
            on_begin=self._method.on_begin, buffers=self._method.buffers,
            sparse=sparse_parameters(model, params),
            rows=lambda found: exchange_rows(found, lane, within.rank, within.size),
            place=(within.rank, within.size),
            **{**updates.layout(first, within.size, self._method.on_device), **self._method.layout})
        self._untouched = ChangeTracker(self.gradients, self._method.control)
        self._update = updates.make(first, optimizer, self.gradients, model, comm, shard_state)
        self._trials = Trials(self.gradients, schedule, crowded(comm.local_size),
                              bucket_bytes == "auto" and comm.size > 1, comm,
                              self._update.synchronize)
        self._joining = Joining(optimizer, self.gradients, comm, model, self._method.rounds,
                                self.companions)
        self._agreement = Agreement(optimizer, params, self._names, comm, self.companions)
        self._first_step = FirstStep(comm)
        if trace.started():  # before the hooks, whose end of backward waits
            weakref.finalize(self, Phases(model).detach).atexit = False
        if comm.size > 1:
            if self._method.feeds:
                self._hooks.attach(self.gradients)
            weakref.finalize(self, self._hooks.detach).atexit = False
            weakref.finalize(self, within.retire, lane, self._update.detach).atexit = False
            self._method.last_with(self)

    @property
    def sharded(self):
        """Whether each rank holds a part of the optimizer's state: see `full_state_dict`."""
        return self._update.sharded

    _step_supports_amp_scaling = property(lambda self: self._method.rounds.local)  # see `scaled`

    # -- shared with the wrapped optimizer -------------------------------------------------------

    param_groups = property(lambda self: self.inner.param_groups)
    state = property(lambda self: self._update.state,
                     lambda self, value: setattr(self._update, "state", value))
    defaults = property(lambda self: self.inner.defaults)

    def __getattr__(self, name):
        """Return what only the wrapped optimizer has: train() and eval() of a schedule-free one."""
        if name.startswith("_") or "inner" not in vars(self):  # torch asks for some of its own
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self.inner, name)

    def __reduce_ex__(self, protocol):
        raise UsageError("a DistributedOptimizer is neither copied nor pickled: save its "
                         "state_dict(), or wrap a copy of the torch optimizer")

    def __repr__(self):
        return f"DistributedOptimizer({self.inner!r})"

    def state_dict(self):
        """Return this rank's state dict. Local: UsageError where ranks hold a part each.

        It is torch's. With a compressor or synchronizer, the key "mpitrain" adds this rank's
        residuals, the outer momentum and the position in the round. Warns if updates are in flight.
        """
        return self._with_method(self._update.state_dict())

    def full_state_dict(self):
        """Return one state dict for all ranks. Collective.

        It is gathered if they hold a part each, and the mean if each has its own. It ends a round
        of local steps, so take the model's state dict after it.
        """
        self._method.level(self.inner)
        return self._with_method(self._update.full_state_dict())

    def _with_method(self, state_dict):
        if not self._method.stateful:
            return state_dict
        return {**state_dict, "mpitrain": {"plan": self.communication_plan(),
                                           "method": self._method.state_dict()}}

    def load_state_dict(self, state_dict):
        """Load what `state_dict`, `full_state_dict` or a torch optimizer returned. On all ranks.

        Without the key "mpitrain", the state of compressor and synchronizer stays as it is.
        """
        plain = dict(state_dict)
        ours = plain.pop("mpitrain", None)
        self._update.load_state_dict(plain)
        if ours is not None:
            self.resume_plan(ours["plan"])
            self._method.load_state_dict(ours["method"])

    def register_state(self, *objects):
        """Name the schedulers and the GradScaler of this optimizer. Local; alike on all ranks.

        A rank that has made fewer steps, in `join` or with ASP or Backup, copies their state from
        the rank that has made most. A program that gives them to `Checkpoints.load` and loops over
        `sampler.epochs` need not call it.

        objects: anything with state_dict() and load_state_dict(); None is ignored.
        """
        self.companions.add(objects)
        self.companions.complete = True

    def add_param_group(self, param_group):
        """Raise NotInThisVersion: add a `param_group` to the torch optimizer before wrapping it."""
        raise NotInThisVersion("add_param_group: add it to the torch optimizer before wrapping it; "
                               "parameters may be frozen first and unfrozen later")

    # -- a step ----------------------------------------------------------------------------------

    def step(self, closure=None):
        """Update the parameters from the mean gradients; return what the wrapped step does.

        Collective. A rank whose backward touched no parameter takes part here. With a `closure`,
        the loss it returns is averaged over the ranks, so that all ranks decide alike.
        Raises Disagreement if the ranks have made different calls since the last step, or made it
        with different hyper-parameters.
        """
        with trace.span("optimizer"):
            if self.gradients.attendance.joining:
                self.gradients.settle()
                self._joining.begin_step()
            result = self._method.update(self._update.step, closure, vars(self))
            if self._method.step():
                self._end_round()
            else:
                self._saves = self._saves[1], self._saves[1]
            self.gradients.changed()
            self._untouched.note()
        self._method.check_scale(self._agreement.scale)
        self.steps += self._method.made(1)
        self.comm.note_step(self.steps)
        self._first_step.end()
        trace.step(self.steps)
        if self.check_every and self._method.due(self.check_every):
            replicas.compare(replicas.bits(self._names, self.gradients.params), self.comm)
        return result

    def _end_round(self):
        """Learn what all ranks agree on: whether to stop or to save, and how to go on."""
        if self._method.buffers.enabled:
            self._method.buffers.update()
        self._agreement.reach(self.steps, self.gradients, self._method.rounds)
        self._saves = self._saves[1], self.comm.control.saves
        if not self._method.rounds.local:
            self._trials.step()

    def zero_grad(self, set_to_none=True):
        """Clear the gradients, as torch does: to None, or to zeros unless `set_to_none`.

        Local, but where an exception broke off a backward on all ranks: it completes the exchange.
        """
        self.gradients.end()
        self.gradients.changed()
        self._joining.clear()
        self._method.drop()
        self.inner.zero_grad(set_to_none=set_to_none)
        self._untouched.note()

    def no_sync(self):
        """Return a context in which gradients accumulate locally: backwards communicate nothing.

        The last backward before `step()` belongs outside; if it does not, `step()` reduces.
        """
        return self.gradients.accumulating()

    def synchronize(self, gradients=True):
        """Return when every gradient is the mean and every parameter is there. Collective.

        Where ranks train by themselves it gives them one model: before an evaluation, say. Else it
        reduces what is left to reduce: after backwards within no_sync, say. After step() that is
        nothing, and costs 64 bytes. gradients=False: p.grad is not read, which dear would gather.
        """
        if self.steps or gradients:  # else nothing is deferred, and no buckets are to be learned
            self.gradients.settle(self._untouched.unchanged_on_all_ranks)
        self.gradients.attendance.announce("synchronize", (gradients,))
        self._update.synchronize(gradients)
        self.steps += self._method.finish()

    def join(self, divide="active"):
        """Return a context whose body may run for another number of steps on each rank. Collective.

        A rank that is done follows the others' steps until all are. Several backwards a step,
        GradScaler, clipping and sync batch norm are followed, too; verbs of the user's own are not.

        divide: the mean is over the "active" ranks, which still train, or over the whole "world",
        where those that are done count as zero.
        Cost: once a rank is done, broadcasts in each step: of a few hundred bytes, and, where they
        are whole at step(), of the gradients.
        """
        return self._joining.context(divide, {
            "step": self.step, "zero_grad": self.zero_grad,
            "synchronize": self._update.synchronize, "clip": self._update.clip_grad_norm_,
            "unscale": lambda *told: self.gradients.keeper.unscale(*told),
            "end round": self._end_round,
            "count": lambda least: self._method.count(self, least)})

    def clip_grad_norm_(self, max_norm, norm_type=2.0):
        """Scale the gradients so that their norm is at most `max_norm`; return the norm before.

        Collective; the same number on every rank. norm_type: as of torch's clip_grad_norm_.
        """
        return self._update.clip_grad_norm_(max_norm, norm_type)

    def communication_state(self):
        """Return the plan, and what compressor and synchronizer keep, for a checkpoint. Local.

        After `full_state_dict` it is the same on every rank.
        """
        return {"plan": {**self.communication_plan(), "method": self._method.state()}, "rows": {}}

    def load_communication_state(self, state):
        """Take what `communication_state` has returned, alike on all ranks; say what is dropped."""
        return self._method.load(state["plan"].get("method", {}))

    def communication_plan(self):
        """Return how the gradients travel, as plain values for `resume_plan`. Local."""
        return self._trials.plan(self.comm)

    def resume_plan(self, plan):
        """Begin with the buckets of `plan`, if it is for these ranks, options and parameters.

        Local: give every rank the same one, before the first step; later it is ignored.
        """
        self._trials.resume(plan, self.comm)

    @property
    def traffic(self):
        """What this rank has sent, beside dense gradients in every step: a `Traffic`."""
        return self._method.traffic

    # -- what all ranks agreed on at the last step -----------------------------------------------

    @property
    def stop_requested(self):
        """Whether some rank was asked to stop: save a checkpoint and end, at this same step."""
        return polling.read(self.comm.control.word.stop)

    @property
    def save_requested(self):
        """Whether some rank was asked to save a checkpoint and go on, since the step before."""
        return self._saves[1] > self._saves[0]

    @property
    def layout(self):
        """How the gradients travel: {"schedule", "buckets", "nbytes", "settled", "tried"}.

        buckets: how many; nbytes: of all gradients; settled: whether it stays so; tried: on rank 0,
        once it does, (schedule, buckets, seconds a step) of each layout.
        """
        found = self._trials.described()
        found["settled"] |= self._method.rounds.local  # no gradient travels any more
        return {**found, "schedule": "wait_free"} if self._update.replaced else found

    @property
    def waited(self):
        """Seconds this rank has spent waiting for gradients: communication that was not hidden."""
        return self.gradients.lane.waited
