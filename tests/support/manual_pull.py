"""The synchronizer of docs/local-sgd.md, and its twin for all ranks in plain torch."""

import copy
import sys
from types import ModuleType

import torch
from pages import blocks

_module = sys.modules["pull_of_the_manual"] = ModuleType("pull_of_the_manual")
exec(next(x.text for x in blocks("local-sgd.md") if x.file_name == "pull.py"), vars(_module))
Pull = _module.Pull


def pulled(model, loss_of, sizes, lr, every=4):
    """Return the weights after a round on each number of ranks in `sizes`, with plain SGD.

    loss_of(model, rank, step) returns None for a step that the rank skips.
    """
    flatten = torch.nn.utils.parameters_to_vector
    averages = []
    for number, size in enumerate(sizes):
        replicas = [copy.deepcopy(model) for _ in range(size)]
        for rank, replica in enumerate(replicas):
            sgd = torch.optim.SGD(replica.parameters(), lr=lr)
            for step in range(number * every, (number + 1) * every):
                sgd.zero_grad()
                if (loss := loss_of(replica, rank, step)) is not None:
                    loss.backward()
                    sgd.step()
        averages.append(torch.stack([flatten(x.parameters()).detach() for x in replicas]).mean(0))
        weights = 0.9 * averages[-1] + 0.1 * torch.stack(averages).mean(0)
        torch.nn.utils.vector_to_parameters(weights, model.parameters())
    return weights
