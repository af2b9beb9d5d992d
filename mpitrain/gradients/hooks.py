"""The hooks: notice each gradient as autograd delivers it, and where a backward begins and ends.

A backward inside a backward (reentrant activation checkpointing) belongs to the outer one, and its
end is not the end of the pass. Autograd tells an inner one nothing of the outer. But the function
whose backward has called it is a node of the outer graph, and the node behind that is reached
afterwards: a hook on it asks to be called when the outer backward ends. Where it was called by
something else (a hook of the user's) each inner backward is a pass of its own: right, at the price
of more communication, if it is so on all ranks.

What happens to a gradient is decided in `exchange`.
"""

import sys

import torch

from mpitrain.gradients.pending import Pending
from mpitrain.gradients.program_hooks import ProgramHooks
from mpitrain.utils.dynamo import check_not_compiled_autograd
from mpitrain.utils.private_names import require
from mpitrain.utils.torch_compat import (
    OVERLAP,
    RUN_BACKWARD,
    current_graph_task_id,
    never_compile,
    queue_callback,
)


class Hooks:
    """The hooks on `params`."""

    def __init__(self, params):
        require(OVERLAP)
        self._params = params
        self._gradients = None  # what they feed while they are attached
        self._handles = []
        self._task = None     # the autograd graph task that delivered the last gradient
        self._tasks = set()   # all that have in this pass
        self._quiet = None    # the last one within no_sync
        self._program = None  # the ProgramHooks, while these are attached
        self._holding = False  # the program has hooks: in this pass p.grad stays until the end

    def attach(self, gradients):
        """Hook every parameter; a frozen one too, for it may be unfrozen later. Local.

        gradients: an exchange.Gradients; told of each gradient, and when a pass begins and ends.
        """
        self._gradients = gradients
        for index, param in enumerate(self._params):
            if param.is_floating_point() or param.is_complex():
                trained = param.requires_grad
                self._handles.append(param.requires_grad_(True)
                                     .register_post_accumulate_grad_hook(self._hook(index)))
                param.requires_grad_(trained)
        self._program = ProgramHooks(self._handles)
        gradients.attach(True)

    def feed(self, feeds):
        """Go on with what they were attached to, or leave it alone. Local, between two steps."""
        self.detach()
        if feeds and self._gradients is not None:
            self.attach(self._gradients)

    def detach(self):
        """Remove the hooks. Local; what p.grad holds stays."""
        for handle in self._handles:
            handle.remove()
        self._handles.clear()
        self._program = None
        if self._gradients is not None:
            self._gradients.attach(False)

    def _hook(self, index):
        """Return the hook of one parameter: the hot path, a few microseconds a call."""
        gradients, slots = self._gradients, self._gradients.slots
        learning, standing = gradients.learning, gradients.standing
        graph_task, strided = current_graph_task_id, torch.strided

        @never_compile
        def fired(param):
            grad = param.grad
            if grad is None:  # an earlier hook has stepped the optimizer, which reduced it
                return
            if not param.is_cpu:
                gradients.streams.add(param.device)
            if not gradients.syncing:
                if self._quiet != graph_task():
                    self._quiet = graph_task()
                    with gradients.streams:
                        gradients.renew()
                gradients.keep(slots[index], param)
                return
            if self._task != graph_task():
                with gradients.streams:
                    self._enter(graph_task(), param)
                grad = param.grad
            if learning.on:
                learning.note(index)
            slot = slots[index]
            if slot is None or self._holding:
                self._leave_in_place(slot, param)
                return
            if slot.bucket.started:
                gradients.late.note(slot)
                return
            if standing.direct and not slot.taken and grad.layout is strided:
                slot.view.copy_(grad)  # half of our CPU time; past the cache it is no faster
            else:
                standing.put(slot, grad)
            slot.left -= 1
            if slot.left > 0:
                standing.await_more(slot)
                return
            slot.taken = True
            param.grad = None
            if slot.left == 0:
                bucket = slot.bucket
                bucket.missing -= 1
                if bucket.missing == 0:
                    gradients.full(bucket)
        return fired

    def _leave_in_place(self, slot, param):
        """Leave the gradient in p.grad, from where the end of the pass takes it."""
        if self._holding or self._gradients.arena is None:
            self._program.look_at_node()
        if type(param.grad) is Pending:  # hooks could not read it
            self._gradients.keep(slot, param)

    def _enter(self, task, param):
        """The first gradient of a graph task: it joins the pass under way or begins one."""
        check_not_compiled_autograd()
        gradients, self._task = self._gradients, task
        if gradients.open and task > max(self._tasks, default=-1) and _outer() is None:
            self._break_off(param)  # the outer one of this pass has the lowest number, if it comes
        if not gradients.open:
            self._tasks.clear()
            self._holding = self._program.exist()
            self._end_with(_outer())
            gradients.begin()
        self._tasks.add(task)

    def _end_with(self, node):
        """End the pass with the backward that `node` belongs to; None: with this one."""
        def reached(grads):
            handle.remove()
            self._end_with(None)
        after = [other for other, _ in getattr(node, "next_functions", ()) if other is not None]
        if after:
            handle = after[0].register_prehook(never_compile(reached))
        else:
            queue_callback(self._gradients.end)

    def _break_off(self, param):
        """End the pass of a backward that an exception broke off, without this new gradient."""
        fresh, param.grad = param.grad, None
        self._gradients.end(raised=True)
        param.grad = fresh if param.grad is None else param.grad.add_(fresh)


def _outer():
    """Return what has called the backward under way from inside another one, None if it was not.

    That is the node of the outermost backward, or True where no node did it.
    """
    frame, inside, found = sys._getframe(1), False, None
    while frame is not None:
        code = frame.f_code
        if inside and code is _APPLY:
            found = frame.f_locals[code.co_varnames[0]]
        elif code is RUN_BACKWARD:
            found = found or (True if inside else None)
            inside = True
        frame = frame.f_back
    return found


_APPLY = torch.autograd.function.BackwardCFunction.apply.__code__
