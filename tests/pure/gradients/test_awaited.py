"""Compiled code reads the memory of parameters and asks nobody: it must be told that they come."""

import pytest
import torch

from mpitrain.optim.deferred.awaited import Waiter, Watch
from mpitrain.utils.gpu_streams import SharedStreams


def backend(graph, _):
    """Run a graph as the code does that Inductor makes."""

    def run(*inputs):
        with torch._C.DisableTorchFunctionSubclass():
            return graph.forward(*inputs)

    return run


# how a compiled function gets at the parameters: by the model, by its attributes, by a dict
WAYS = {
    "the model": lambda model, params, x: model(x),
    "attributes": lambda model, params, x: x @ model.weight.T + model.bias,
    "a dict": lambda model, params, x: x @ params["weight"].T + params["bias"],
}


def test_a_new_parameter_of_the_class_of_one_in_flight_is_usable():
    param = torch.nn.Parameter(torch.zeros(2))
    waiter = Waiter([param], lambda: None)
    waiter.send()
    new = type(param)(torch.ones(2))
    waiter.wait()
    assert new.sum().item() == 2 and type(new) is torch.nn.Parameter


@pytest.mark.long
@pytest.mark.few(3)
@pytest.mark.parametrize("way", WAYS)
def test_a_compiled_function_reads_no_parameter_that_is_under_way(way):
    options = {
        name: True
        for name in ["use_recursive_dict_tags_for_guards"]  # as 2.9 to 2.11 do
        if hasattr(torch._dynamo.config, name)
    }
    torch.manual_seed(0)
    model, x = torch.nn.Linear(3, 2), torch.ones(1, 3)
    params = dict(model.named_parameters())
    values = {name: param.detach().clone() for name, param in params.items()}
    expected = model(x).detach()

    @torch.no_grad()
    def arrive():
        for name, param in params.items():
            param.copy_(values[name])

    with torch._dynamo.config.patch(**options):
        torch._dynamo.reset()
        function = torch.compile(lambda x: WAYS[way](model, params, x), backend=backend)
        function(x)
        waiter = Waiter(list(params.values()), arrive)
        watch = Watch(model, [waiter], SharedStreams())
        for _ in range(3):
            with torch.no_grad():
                for param in params.values():
                    param.fill_(torch.nan)
            waiter.send()
            watch.send()
            assert torch.equal(function(x), expected)
    torch._dynamo.reset()
    assert list(model.state_dict()) == list(values)
