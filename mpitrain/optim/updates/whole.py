"""The whole update: every rank updates every parameter at step(), from p.grad, as torch does."""

import torch

from mpitrain.optim.updates import heap
from mpitrain.optim.updates.clipping import clip
from mpitrain.utils.dynamo import as_called, uncompiled


class Whole:
    """The wrapped optimizer's own step, once every gradient is the mean."""

    sharded = replaced = False  # see `checked`

    def __init__(self, inner, gradients):
        self.inner = inner
        self.gradients = gradients
        self._trimmed = False

    @property
    def state(self):
        """The optimizer's state, by parameter."""
        return self.inner.state

    @state.setter
    def state(self, state):
        self.inner.state = state

    def step(self, closure=None):
        """Update all parameters; return what the wrapped step does. Collective."""
        step = as_called(self.inner.step)
        if closure is not None:
            return step(uncompiled(lambda: self._evaluate(closure)))
        self.gradients.settle_for_update()
        if not self._trimmed:
            self._trimmed = True
            heap.trim()  # of the first gradients, which have moved into the arena
        return step()

    def _evaluate(self, closure):
        """Return the closure's loss averaged over the ranks, so that all ranks decide alike.

        Its own where gradients do not travel: there each decides for itself.
        """
        self.gradients.changed()
        with torch.enable_grad():
            loss = closure()
        self.gradients.settle()
        if loss is None or not self.gradients.attached:
            return loss.detach() if torch.is_tensor(loss) else loss
        mean = torch.as_tensor(loss, dtype=torch.float64).detach().reshape(1).clone()
        self.gradients.lane.all_reduce(mean, op="mean", what="loss").wait()
        return mean[0].to(loss.dtype) if torch.is_tensor(loss) else mean.item()

    def synchronize(self, gradients=True):
        """Return when parameters and gradients are readable: they are."""

    def detach(self):
        """Leave the model alone: nothing to do."""

    close = detach

    def clip_grad_norm_(self, max_norm, norm_type):
        """Scale the gradients to a norm of at most `max_norm`; return the norm before."""
        self.gradients.settle()
        return clip(self.gradients.params, max_norm, norm_type)

    def state_dict(self):
        """Return the plain torch state dict. Local."""
        return self.inner.state_dict()

    full_state_dict = state_dict

    def load_state_dict(self, state_dict):
        """Load a plain torch state dict. Local."""
        self.inner.load_state_dict(state_dict)
