"""Sync batch norm: the statistics of the whole batch, which all ranks hold a part of.

    model = mpitrain.SyncBatchNorm.convert(model)   # before the optimizer is made

n ranks with a batch of b then normalise as one process does with a batch of n * b. Worth its two
short all-reduces a layer and step where b is small; with 32 and more a rank, plain batch norm
(whose statistics are the rank's own) is usually as good.
"""

import torch
from torch.autograd.function import once_differentiable
from torch.nn import functional

from mpitrain.comm.world import current
from mpitrain.errors import UsageError
from mpitrain.utils.private_names import require
from mpitrain.utils.torch_compat import BATCH_NORM, AnyBatchNorm, never_compile

STATISTICS, GRADIENT = "batch norm statistics", "batch norm gradient"


class SyncBatchNorm(AnyBatchNorm):
    """Normalize inputs of shape (batch, channels, ...) with the statistics of all ranks.

    Usually created by `convert`, which also sets `ranks`. The state dict and the arguments
    `num_features`, `eps`, `momentum`, `affine`, `track_running_stats`, `device` and `dtype` are
    those of `torch.nn.BatchNorm2d`. The ranks' batches may differ in size, or be empty.

    In training, forward and backward are collective: each all-reduces about `2 * channels` float64
    values. Evaluation is local.

    Source: Ioffe and Szegedy, Batch Normalization (ICML 2015), algorithm 1 and section 3.
    """

    def __init__(self, num_features, eps=1e-5, momentum=0.1, affine=True, track_running_stats=True,
                 device=None, dtype=None, ranks=None):
        require(BATCH_NORM)
        super().__init__(num_features, eps, momentum, affine, track_running_stats,
                         device=device, dtype=dtype)
        self._ranks = ranks or Ranks(current())

    @classmethod
    def convert(cls, module, comm=None):
        """Replace the batch norm layers of `module` and return the result. Collective.

        Args:
            module: Modified in place, unless it is a batch norm itself. Its tensors are reused, so
                an existing optimizer stays valid.
            comm: Default: the Communicator of `mpitrain.init`.
        """
        return cls._converted(module, Ranks(comm or current()))

    @classmethod
    def _converted(cls, module, ranks):
        require(BATCH_NORM)
        if isinstance(module, AnyBatchNorm):
            return cls._like(module, ranks)
        for name, child in module.named_children():
            setattr(module, name, cls._converted(child, ranks))
        return module

    @classmethod
    def _like(cls, norm, ranks):
        if isinstance(norm, torch.nn.modules.lazy.LazyModuleMixin):
            raise UsageError(f"{type(norm).__name__} does not know its channels yet; run the model "
                             "once before SyncBatchNorm.convert")
        new = cls(norm.num_features, norm.eps, norm.momentum, norm.affine,
                  norm.track_running_stats, device="meta", ranks=ranks)
        for name in ("weight", "bias", "running_mean", "running_var", "num_batches_tracked"):
            setattr(new, name, getattr(norm, name))
        new.training = norm.training
        return new

    def _check_input_dim(self, x):
        if x.dim() < 2:
            raise UsageError(f"SyncBatchNorm: an input of shape {tuple(x.shape)} has no channels; "
                             "give (batch, channels, ...)")

    def forward(self, x):
        """Return `x` normalised, of the same shape and dtype."""
        self._check_input_dim(x)
        if not self.training or self._ranks.size == 1:
            return super().forward(x)
        mean, variance, count = self._moments(self._sums(x))
        if count < 2:
            raise UsageError(f"SyncBatchNorm: {count:g} values a channel on all ranks together; "
                             "training needs two or more")
        self._track(mean, variance, count)
        return _Normalise.apply(x, self.weight, self.bias, mean, variance, count, self.eps, self)

    def listen(self, heard):
        """Let heard(self, what) be called before each exchange; None: nobody. For `joining`."""
        self._ranks.heard = heard

    def follow(self, what):
        """Take part in an exchange of other ranks, with no rows. Collective."""
        own = next((t for t in (self.weight, self.running_mean) if t is not None), None)
        nothing = torch.zeros(2 * self.num_features + 1, dtype=torch.float64,
                              device=None if own is None else own.device)
        if what == GRADIENT:
            self.exchange(nothing[:-1], what)
            return
        mean, variance, count = self._moments(nothing)
        if count >= 2:
            self._track(mean, variance, count)

    @never_compile
    def exchange(self, numbers, what):
        """Add `numbers`, float64 and flat, over the ranks, in place. Collective."""
        if self._ranks.heard is not None:
            self._ranks.heard(self, what)
        return self._ranks.sum(numbers, what)

    @torch.no_grad()
    def _sums(self, x):
        """Return sum, sum of squares and count of each channel, on this rank."""
        wide = x.detach().double()
        return torch.cat([wide.sum(_others(x)), wide.square().sum(_others(x)),
                          wide.new_tensor([x.numel() / x.shape[1]])])

    @torch.no_grad()
    def _moments(self, sums):
        """Return mean and variance of each channel, and the count, over all ranks. Collective."""
        count = self.exchange(sums, STATISTICS)[-1].item()
        mean = sums[:self.num_features] / max(count, 1)
        variance = (sums[self.num_features:-1] / max(count, 1) - mean.square()).clamp_(min=0)
        return mean, variance, count

    @torch.no_grad()
    def _track(self, mean, variance, count):
        if not self.track_running_stats:
            return
        self.num_batches_tracked.add_(1)
        share = self.momentum if self.momentum is not None else 1 / int(self.num_batches_tracked)
        unbiased = variance * (count / (count - 1))
        self.running_mean.lerp_(mean.to(self.running_mean), share)
        self.running_var.lerp_(unbiased.to(self.running_var), share)


class Ranks:
    """The ranks that normalise together, with an order of their own: a lane. Not copied or saved.

    A model that was loaded from a pickle has none: convert it again.
    """

    def __init__(self, comm=None):
        self.size = comm.size if comm else 0
        self._lane = comm.lane("batch norm") if comm else None
        self.heard = None  # called before each exchange, see `SyncBatchNorm.listen`

    def __deepcopy__(self, memo):
        return self

    def __reduce__(self):
        return Ranks, ()

    def sum(self, numbers, what):
        """Add `numbers`, float64 and flat, over the ranks, in place. Collective."""
        if self._lane is None:
            raise UsageError("this SyncBatchNorm was loaded from a file and belongs to no ranks; "
                             "call mpitrain.SyncBatchNorm.convert(model)")
        self._lane.all_reduce(numbers, op="sum", what=what).wait()
        return numbers


class _Normalise(torch.autograd.Function):
    """y = (x - mean) / sqrt(variance + eps) * weight + bias, with the gradient of all ranks."""

    @staticmethod
    def forward(ctx, x, weight, bias, mean, variance, count, eps, layer):
        work = torch.promote_types(x.dtype, torch.float32)
        inverse = (variance + eps).rsqrt()
        y = functional.batch_norm(x.to(work), mean.to(work), variance.to(work),
                                  None if weight is None else weight.to(work),
                                  None if bias is None else bias.to(work), False, 0.0, eps)
        ctx.save_for_backward(x, weight, mean.to(work), inverse.to(work))
        ctx.count, ctx.layer, ctx.with_bias = count, layer, bias is not None
        return y.to(x.dtype)

    @staticmethod
    @once_differentiable
    def backward(ctx, dy):
        x, weight, mean, inverse = ctx.saved_tensors
        dims, channels = _others(x), x.shape[1]
        wide = dy.to(mean.dtype)
        normal = (x.to(mean.dtype) - _wide(mean, x)) * _wide(inverse, x)
        bias_grad, weight_grad = wide.sum(dims), (wide * normal).sum(dims)
        sums = ctx.layer.exchange(torch.cat([bias_grad, weight_grad]).double(), GRADIENT)
        sums = (sums / ctx.count).to(mean.dtype)
        scale = inverse if weight is None else inverse * weight.to(mean.dtype)
        dx = (wide - _wide(sums[:channels], x) - normal * _wide(sums[channels:], x)) * _wide(
            scale, x)
        return (dx.to(x.dtype), None if weight is None else weight_grad.to(weight.dtype),
                bias_grad.to(weight.dtype) if ctx.with_bias else None, *[None] * 5)


def _others(x):
    """Return the dimensions of `x` but that of the channels."""
    return [d for d in range(x.dim()) if d != 1]


def _wide(values, x):
    """Return one value a channel in a shape that broadcasts over `x`."""
    return values.view(1, -1, *[1] * (x.dim() - 2))
