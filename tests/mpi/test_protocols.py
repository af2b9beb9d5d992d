"""The Communicator and its stand-ins have the members that `utils.protocols` promises."""

import inspect

import pytest
import torch

from mpitrain.comm import threaded
from mpitrain.comm.alone import Alone
from mpitrain.utils import protocols

pytestmark = pytest.mark.mpi


def arguments(function):
    parameters = inspect.signature(function).parameters.values()
    return [p.name for p in parameters if p.kind is p.POSITIONAL_OR_KEYWORD and p.name != "self"]


def lacks(instance, protocol):
    """Return the members that are missing, or whose arguments have other names or another order."""
    wrong = []
    for base in protocol.__mro__:
        properties = [name for name, x in vars(base).items() if isinstance(x, property)]
        names = *inspect.get_annotations(base), *properties
        wrong += [x for x in names if not hasattr(instance, x)]
    for name, method in inspect.getmembers(protocol, inspect.isfunction):
        if not name.startswith("_"):
            wanted, found = arguments(method), getattr(instance, name, None)
            if found is None or arguments(found)[: len(wanted)] != wanted:
                wrong.append(name)
    return wrong


def check(comm):
    channel = comm.lane("protocols")
    work = channel.all_reduce(torch.ones(1))
    work.wait()
    comm.retire(channel, lambda: None)
    return (
        lacks(comm, protocols.Comm)
        + lacks(channel, protocols.Channel)
        + lacks(work, protocols.Work)
    )


def test_the_communicator_satisfies_the_protocols(comm):
    assert check(comm) == []


def test_threaded_ranks_satisfy_the_protocols():
    assert threaded.run(2, check) == [[], []]


def test_one_process_is_a_group_without_channels():
    assert lacks(Alone(), protocols.Group) == []
    assert {"all_gather", "lane"} <= set(lacks(Alone(), protocols.Comm))
