"""Phases: forward and backward of a model, as spans of the trace. Attached only while it is on.

Backward lasts from the first gradient at the model's outputs to the end of what autograd computes;
the wait for buckets that follows is the engine's to tell. A part of the model used by itself, and a
backward inside a backward, are not noticed.
"""

import torch

from mpitrain import trace
from mpitrain.gradients import left_behind
from mpitrain.utils.torch_compat import queue_callback, tree_leaves


class Phases:
    """The hooks on one model. Make it before the hooks that wait at the end of backward."""

    def __init__(self, model):
        self._forward = None     # when the forward under way began
        self._backward = None
        self._handles = [left_behind.before(model, self._enter),
                         left_behind.after(model, self._leave)]

    def detach(self):
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()

    def _enter(self, module, args):
        recorded = trace.on and not torch.compiler.is_compiling()
        self._forward = trace.now() if recorded else None

    def _leave(self, module, args, output):
        if self._forward is None:
            return
        trace.add("forward", self._forward, trace.now())
        for leaf in tree_leaves(output):
            if getattr(leaf, "requires_grad", False):
                leaf.register_hook(self._reached)

    def _reached(self, gradient):
        """Autograd starts here: be called when it has ended, before those who then wait."""
        if self._backward is None:
            self._backward = trace.now()
            queue_callback(self._computed)

    def _computed(self):
        trace.add("backward", self._backward, trace.now())
        self._backward = None
