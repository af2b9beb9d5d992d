"""Small optimizers, one for each way in which an update may depend on more than one element."""

import torch


class Plain(torch.optim.Optimizer):
    """Gradient descent; the others change one thing each."""

    def __init__(self, params, lr=0.05):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            self._begin(group)
            for p in group["params"]:
                if p.grad is not None:
                    self._one(p, p.grad, group)

    def _begin(self, group):
        pass

    def _one(self, p, grad, group):
        p.sub_(group["lr"] * grad)


class CountsInGroup(Plain):
    """The first step puts a counter into the group: Adan, RAdam."""

    def _begin(self, group):
        group["step"] = group.get("step", 0) + 1

    def _one(self, p, grad, group):
        p.sub_(group["lr"] / group["step"] * grad)


class CountsInState(Plain):
    """A counter in the state that is no parameter's: MADGRAD."""

    def _begin(self, group):
        self.state["k"] = self.state.get("k", 0) + 1

    def _one(self, p, grad, group):
        p.sub_(group["lr"] / self.state["k"] * grad)


class CountsInItself(Plain):
    """An attribute that every step changes."""

    calls = 0

    def _begin(self, group):
        self.calls += 1

    def _one(self, p, grad, group):
        p.sub_(group["lr"] / self.calls * grad)


class StateFromTheStart(Plain):
    """Makes its state as it is made, and no other later: Adagrad of torch 2.8."""

    def __init__(self, params):
        super().__init__(params)
        for p in self.param_groups[0]["params"]:
            self.state[p]["sum"] = torch.full_like(p, 0.1)

    def _one(self, p, grad, group):
        self.state[p]["sum"].add_(grad * grad)
        p.sub_(group["lr"] * grad / self.state[p]["sum"].sqrt())


class NormOfMatrices(Plain):
    """A norm for matrices, nothing of the kind for vectors: LARS, MARS."""

    def _one(self, p, grad, group):
        p.sub_(group["lr"] * grad * (p.norm() / (1 + grad.norm()) if p.dim() > 1 else 1))


class BoundOfMatrices(Plain):
    """Looks at whole rows, but changes something only beyond a bound that is seldom met: AdamP."""

    def _one(self, p, grad, group):
        if p.dim() > 1 and grad.norm(dim=1).max() > 1e9:
            grad = grad / grad.norm(dim=1, keepdim=True)
        p.sub_(group["lr"] * grad)


class NestedState(Plain):
    """Several buffers in a dict: AggMo."""

    def _one(self, p, grad, group):
        buffers = self.state[p].setdefault("momentum", {b: torch.zeros_like(p) for b in (0.0, 0.9)})
        for beta, buffer in buffers.items():
            p.sub_(group["lr"] / 2 * buffer.mul_(beta).add_(grad))


class NormOverAll(Plain):
    """Clips by the norm over all gradients, which is small enough for now."""

    bound = 1e9

    def _begin(self, group):
        grads = [p.grad for p in group["params"] if p.grad is not None]
        norm = torch.stack([grad.norm() for grad in grads]).norm() if grads else torch.tensor(1.0)
        self.factor = torch.clamp(self.bound / norm, max=1.0)

    def _one(self, p, grad, group):
        p.sub_(group["lr"] * self.factor * grad)


class NormInNumbers(Plain):
    """The same with Python's numbers, and a bound that gradients reach later."""

    def step(self, closure=None):
        grads = [p.grad for group in self.param_groups for p in group["params"]]
        total = sum(grad.square().sum().item() for grad in grads if grad is not None) ** 0.5
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    p.data.sub_(group["lr"] / max(total, 1.0) * p.grad)


class Wrapping(torch.optim.Optimizer):
    """Another optimizer with a step of its own on top: Lookahead."""

    def __init__(self, params):
        self.optimizer = torch.optim.SGD(params, lr=0.05, momentum=0.9)
        self.slow = None
        super().__init__(self.optimizer.param_groups, {})

    @torch.no_grad()
    def step(self, closure=None):
        params = [p for group in self.param_groups for p in group["params"]]
        self.slow = self.slow or [p.clone() for p in params]
        self.optimizer.step()
        for slow, p in zip(self.slow, params, strict=True):
            slow.lerp_(p, 0.5)
            p.copy_(slow)


class Averaging(Plain):
    """Schedule-free: trains on one point and is evaluated at another, by methods of its own."""

    def _one(self, p, grad, group):
        p.sub_(group["lr"] * grad)
        mean = self.state[p].setdefault("mean", p.clone())
        mean.lerp_(p, 0.3)

    @torch.no_grad()
    def swap(self):
        for group in self.param_groups:
            for p in group["params"]:
                if "mean" in self.state[p]:
                    kept = p.clone()
                    p.copy_(self.state[p]["mean"])
                    self.state[p]["mean"].copy_(kept)

    def eval(self):
        self.swap()

    def train(self):
        self.swap()


IN_PARTS = (CountsInGroup, StateFromTheStart, NormOfMatrices, BoundOfMatrices)
AS_A_WHOLE = (CountsInState, CountsInItself, NormOverAll, NormInNumbers, Wrapping, Averaging)
