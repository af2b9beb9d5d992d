"""What tests of methods share: a model, data by rank and step, a run of all ranks as threads."""

import copy
from functools import cache

import torch

import mpitrain as mt
from mpitrain.comm.threaded import run


def network(seed=0):
    """Return a model with matrices large enough to be compressed, in float64."""
    return copy.deepcopy(_drawn(seed))


@cache
def _drawn(seed):
    torch.manual_seed(seed)  # the threads share one generator
    return torch.nn.Sequential(
        torch.nn.Linear(24, 32), torch.nn.Tanh(), torch.nn.Linear(32, 16)
    ).double()


def batch(rank, step):
    """Return this rank's batch of a step."""
    return torch.randn(
        8, 24, generator=torch.Generator().manual_seed(97 * step + rank), dtype=torch.float64
    )


def loss_of(net, data):
    """Return the loss of a batch."""
    return (net(data) - data[:, :16].sin()).square().mean()


def values(net):
    """Return all parameters in one vector."""
    return torch.cat([param.detach().reshape(-1) for param in net.parameters()]).clone()


def sgd(params):
    """Return an optimizer with momentum."""
    return torch.optim.SGD(params, lr=0.3, momentum=0.5)


def optimizer_for(options, params, lr):
    """Return SGD, or the optimizer that the synchronizer in `options` needs."""
    needs = {mt.MajorityVote: mt.Signum, mt.OneBitAdam: torch.optim.Adam}
    synchronizer = mt.synchronizers.made(options.get("synchronizer", "bsp"))
    return needs.get(type(synchronizer), torch.optim.SGD)(params, lr=lr)


def trained(size, steps, optimizer=sgd, between=None, first=0, state=None, **options):
    """Train on `size` ranks; return what each has: (parameters, optimizer, model).

    between(step, net, opt): called after each step. state: what the ranks begin with, of `saved`.
    """

    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(optimizer(net.parameters()), net, comm, **options)
        if state is not None:
            restore(state, net, opt)
        for step in range(first, first + steps):
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            opt.step()
            if between is not None:
                between(step, net, opt)
        return values(net), opt, net

    network()  # drawn here: threads that drew it at once would get parts of each other's numbers
    return run(size, program)


def saved(net, opt):
    """Return what a checkpoint holds, as `Checkpoints` collects it. Collective."""
    opt.synchronize(gradients=False)
    return {
        "optimizer": opt.full_state_dict(),
        "model": {name: value.clone() for name, value in net.state_dict().items()},
        "communication": opt.communication_state(),
    }


def restore(state, net, opt):
    """Load what `saved` has returned, which torch would not copy."""
    state = copy.deepcopy(state)
    net.load_state_dict(state["model"])
    opt.load_state_dict(state["optimizer"])
    opt.resume_plan(state["communication"]["plan"])
    opt.load_communication_state(state["communication"])
