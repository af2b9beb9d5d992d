"""Tiny wrapper subclasses, built like those of torchao."""

import torch
from torch.utils._pytree import tree_map_only

aten = torch.ops.aten


class Opaque(torch.Tensor):
    """It forwards every operator to `inner`, but does not say so."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, inner):
        return torch.Tensor._make_wrapper_subclass(cls, inner.shape, dtype=inner.dtype)

    def __init__(self, inner):
        self.inner = inner

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        args, kwargs = tree_map_only(cls, lambda x: x.inner, (args, kwargs or {}))
        result = func(*args, **kwargs)
        keeps_class = func in (aten.detach.default, aten.view.default, aten.empty_like.default)
        return cls(result) if keeps_class else result


class Forwarding(Opaque):
    def __tensor_flatten__(self):
        return ["inner"], None

    @staticmethod
    def __tensor_unflatten__(tensors, context, size, stride):
        return Forwarding(tensors["inner"])


class WithStatistic(Opaque):
    """It holds its values at full precision, beside another tensor."""

    def __init__(self, inner):
        self.inner, self.largest = inner, torch.ones(())

    def __tensor_flatten__(self):
        return ["inner", "largest"], None


class Unreadable(Opaque):
    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        if func is aten.copy_.default:
            raise NotImplementedError(func)
        return super().__torch_dispatch__(func, types, args, kwargs)


class Quantized(torch.Tensor):
    """It holds int8 codes and one scale, and can be written only by a copy of its own kind."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, codes, scale, context):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=scale.dtype)

    def __init__(self, codes, scale, context):
        self.codes, self.scale, self.context = codes, scale, context

    @classmethod
    def of(cls, values, context="int8"):
        scale = values.abs().max() / 127
        return cls((values / scale).round().to(torch.int8), scale, context)

    def __tensor_flatten__(self):
        return ["codes", "scale"], self.context

    @staticmethod
    def __tensor_unflatten__(tensors, context, size, stride):
        return Quantized(tensors["codes"], tensors["scale"], context)

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        first = args[0]
        if func is aten.detach.default:
            return cls(first.codes, first.scale, first.context)
        if func is aten.copy_.default and isinstance(first, cls):
            first.codes.copy_(args[1].codes)
            first.scale.copy_(args[1].scale)
            return first
        if func not in (aten.t.default, aten.add.Tensor, aten.mul.Tensor):
            raise NotImplementedError(func)
        return func(*tree_map_only(cls, lambda x: x.codes * x.scale, args), **kwargs or {})


class QuantizedMomentum(torch.optim.Optimizer):
    def __init__(self, params, wrap=Quantized.of):
        super().__init__(params, {"lr": 0.1})
        self.wrap = wrap

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for param in group["params"]:
                momentum = self.state[param].get("momentum", 0) * 0.5 + param.grad
                self.state[param]["momentum"] = self.wrap(momentum)
                param.sub_(momentum, alpha=group["lr"])
