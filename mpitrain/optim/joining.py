"""Joining: ranks with fewer batches follow the others to the end instead of leaving them waiting.

    with optimizer.join():
        for batch in batches:       # of another length on each rank
            ...

Who trains in a step is told by the flags that travel with the gradients, so while nobody has left
there is no communication beyond the usual. Once one has, the first rank that still trains leads:
before whatever is collective it tells what comes, and ranks that are done take part in it with no
gradient of their own. Their updates use the leader's options and, where ranks hold gradients as a
whole, its gradients, whatever its program has made of them, so that the replicas stay equal. In the
end their schedulers and scalers take over where those of the last leader stand.

The step in which a rank leaves is not told, for nobody knows yet: it does what it did in its last
one, the exchanges of sync batch norm up to the first backward, and that backward's pass. Known and
accepted: a program that clears gradients in some steps only may be misjudged there.
"""

import contextlib

import torch

from mpitrain.batch_norm import SyncBatchNorm
from mpitrain.comm.objects import broadcast_object
from mpitrain.config import check_choice
from mpitrain.errors import UsageError
from mpitrain.gradients.arena import flat_view
from mpitrain.gradients.pending import Pending


class Joining:
    """What `join` needs to know between the steps of one optimizer."""

    def __init__(self, optimizer, gradients, comm, model, rounds, scheduler_sync):
        self._scheduler_sync = scheduler_sync
        self._optimizer = optimizer  # the wrapped one, for its options
        self._gradients = gradients
        self._comm = comm
        self._rounds = rounds   # of the synchronizer
        self._lane = None       # for what is told: beside the buckets, which are under way then
        self._norms = [m for m in model.modules() if isinstance(m, SyncBatchNorm)]
        self._numbers = {id(norm): number for number, norm in enumerate(self._norms)}
        self._flags = None      # what `_leaders` were read from
        self._leaders = []      # ranks that still train, as far as is known; the first leads
        self.cleared = False    # gradients were zeroed since the last pass
        self._adds = False      # the pass under way adds to gradients that were there
        self._keeps = False     # whether a step's first pass adds to gradients that are there
        self._tape = []         # exchanges of sync batch norm, and passes (None), of this step
        self._last = None       # those of the last one, up to its first pass
        self._attendance = gradients.attendance

    def close(self):
        """Release the channel of `join`. Local."""
        if self._lane is not None:
            self._comm.retire(self._lane, lambda: None)

    @contextlib.contextmanager
    def context(self, divide, actions):
        """Run the body; then follow until every rank has ended its own. Collective.

        actions: functions of the optimizer that reduces, by the names they are announced under.
        """
        check_choice("divide", divide, ("active", "world"))
        gradients = self._gradients
        if not self._norms:  # during local steps, finished ranks would not follow them
            self._rounds.before_join()
        if self._rounds.local and gradients.attached:
            raise UsageError("opt.join() with between='nodes', as lean_diloco has by default on "
                             "several nodes: ranks of a node need each other in every backward; "
                             "give the synchronizer between='ranks', or all ranks the same "
                             "number of batches")
        if not gradients.attached:
            yield from self._apart(actions)
            return
        self._lane = self._lane or self._comm.lane("joining")
        idle = self._attendance.announce
        self._attendance.listen(self.announce)
        self._attendance.begin(divide)
        self._rounds.may_switch = False
        for norm in self._norms:
            norm.listen(self._note_norm)
        try:
            yield
            self._attendance.leave()
            self._follow(actions)
        finally:
            self._attendance.end()
            self._attendance.listen(idle)
            self._rounds.may_switch = True
            for norm in self._norms:
                norm.listen(None)

    def _apart(self, actions):
        """Do it for ranks that go their own ways, which follow at meetings: `local_base`.

        They follow no backward and no clipping, for those are each rank's own.
        """
        with self._rounds.join(actions["end round"]):
            yield
        if not self._rounds.local:
            return
        steps = self._comm.all_gather_object(actions["count"](0))
        if min(steps) < max(steps):
            leader = steps.index(max(steps))
            stands = self._comm.broadcast_object(
                self._scheduler_sync.state() if self._comm.rank == leader else None, leader)
            if actions["count"](max(steps)) != steps[self._comm.rank]:
                self._scheduler_sync.load(*stands)

    # -- ranks that train ------------------------------------------------------------------------

    def announce(self, action, payload=None):
        """Say what all ranks that train do next, if there are some that follow. Collective.

        Returns (the leader's payload, the leader), or None where nothing was to be said.
        """
        if not (self._attendance.joining and self._attendance.active):
            return None
        if action == "begin":
            self._begin_pass()
        elif action == "pass":
            self._tape.append(None)
            payload = self._adds
        if action == "begin" or all(self._attendance.present):
            return None
        while True:
            leader, theirs, told = self._hear(action, payload)
            if theirs == "leave":
                continue
            if theirs != action:
                raise UsageError(f"in opt.join() rank {self._comm.rank} is at {action!r} while "
                                 f"rank {leader} is at {theirs!r}: all must make the same calls")
            return told, leader

    def _begin_pass(self):
        """Note whether a pass adds to gradients that are there; told at its end."""
        gradients = self._gradients
        there = [(param.grad, slot) for param, slot in zip(gradients.params, gradients.slots,
                                                           strict=True) if param.grad is not None]
        self._adds = not self.cleared and (len(there) > 1 or any(  # one may have come just now
            slot is not None and (type(grad) is Pending or slot.holds(grad))
            for grad, slot in there))
        if None not in self._tape:
            self._keeps = self._adds
        self.cleared = False

    def begin_step(self):
        """An update begins: let ranks that follow make the same one. Collective."""
        if not self._attendance.active:
            return
        if None in self._tape:
            self._last, self._tape = self._tape[:self._tape.index(None)], []
        groups = self._optimizer.param_groups
        options = [{k: v for k, v in group.items() if k != "params"} for group in groups]
        said = self.announce("step", (options, self._kinds()))
        if said is not None:
            (_, kinds), leader = said
            self._share_gradients(kinds, leader)

    def _kinds(self):
        """Return what p.grad is, by parameter: None, under way, in the arena, or itself."""
        kinds = []
        for param, slot in zip(self._gradients.params, self._gradients.slots, strict=True):
            if param.grad is None or slot is None:
                kinds.append(param.grad)
            else:
                kinds.append("pending" if type(param.grad) is Pending else "whole")
        return kinds

    def _share_gradients(self, kinds, leader):
        """Let every rank have the gradients of the leader, but for those under way. Collective."""
        gradients = self._gradients
        for param, slot, kind in zip(gradients.params, gradients.slots, kinds, strict=True):
            if torch.is_tensor(kind) or kind is None:
                if not self._attendance.active:
                    param.grad = kind
            elif kind == "whole":
                slot.bucket.wait()
                if self._comm.rank == leader and not slot.holds(param.grad):
                    slot.view.copy_(param.grad)
                gradients.lane.broadcast(flat_view(slot.view), root=leader,
                                         what="gradient for followers").wait()
                slot.lend()

    def _note_norm(self, norm, what):
        """A sync batch norm is about to exchange `what`."""
        if self._attendance.active:
            told = self._numbers[id(norm)], what
            self._tape.append(told)
            self.announce("batch norm", told)

    # -- ranks that are done ---------------------------------------------------------------------

    def _follow(self, actions):
        """Do what the others do until all are done."""
        if all(self._attendance.present):
            if self._norms and self._last is None:
                raise UsageError("in opt.join() a rank without any batch does not know the order "
                                 "of the SyncBatchNorm layers: give every rank a batch")
            for told in self._last or ():
                self._exchange(*told)
            self._pass(self._keeps, actions)
        behind = last = None
        while self._known_leaders():
            leads = self._leaders[0] == self._comm.rank
            cleared = self.cleared or all(param.grad is None for param in self._gradients.params)
            leader, action, payload = self._hear("leave", (self._scheduler_sync.state(), cleared)
                                                 if leads else None)
            if action == "pass":
                self._pass(payload, actions)
            elif action == "batch norm":
                self._exchange(*payload)
            elif action == "step":
                behind = True
                self._step(*payload, leader, actions)
            elif action == "leave":
                last = payload
            else:
                actions[action](*payload)
        if behind:
            state, cleared = last
            self._scheduler_sync.load(*state)
            if cleared:  # or the next backward would add to the gradients of the last step
                actions["zero_grad"]()

    def _pass(self, keeps, actions):
        if not keeps:
            actions["zero_grad"]()
        elif self._attendance.divide == "active":  # the mean so far is in the sum of the others
            if self._gradients.keeper is not None:
                self._gradients.keeper.begin()
            for param in self._gradients.params:
                if type(param.grad) is not Pending:  # else it is in pieces, which are kept apart
                    param.grad = None
        self._gradients.changed()
        self._gradients.settle()

    def _exchange(self, number, what):
        self._norms[number].follow(what)

    def _step(self, options, kinds, leader, actions):
        for group, theirs in zip(self._optimizer.param_groups, options, strict=True):
            group.update(theirs)
        self._share_gradients(kinds, leader)
        actions["step"]()

    # -- what is told ----------------------------------------------------------------------------

    def _known_leaders(self):
        if self._flags is not self._attendance.present:
            self._flags = self._attendance.present
            self._leaders = [rank for rank, active in enumerate(self._flags) if active]
        return self._leaders

    def _hear(self, action, payload=None):
        """Return (leader, action, payload) as the leader tells it; this rank's own if it leads."""
        leader = self._known_leaders()[0]
        action, payload = broadcast_object(self._comm.rank, self._broadcast, (action, payload),
                                           leader)
        if action == "leave":
            self._leaders.pop(0)
        return leader, action, payload

    def _broadcast(self, flat, root):
        self._lane.broadcast(torch.from_numpy(flat), root=root, what="what follows").wait()
