"""What LeanDiLoCo takes for a replica, with threads as ranks on pretended nodes."""

import pytest
import torch
from methods import batch, loss_of, network, restore, saved, sgd, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError

network(0)  # drawn before there are threads


def wrap(comm, synchronizer="lean_diloco"):
    net = network()
    return net, mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=synchronizer)


def train(net, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        loss_of(net, batch(optimizer.comm.rank, step)).backward()
        optimizer.step()
    return values(net)


def replicas(weights):
    """Return, for each rank, the first rank with the same weights."""
    return [[own.equal(other) for other in weights].index(True) for own in weights]


@pytest.mark.parametrize(
    "nodes, between, attributes, expected",
    [
        ((0, 0, 1, 1, 1), "auto", {}, [0, 0, 2, 2, 2]),
        ((0, 1, 0), "auto", {}, [0, 1, 0]),
        ((0, 0, 0), "auto", {}, [0, 1, 2]),
        ((0, 0, 1), "auto", {"reproducible": True}, [0, 1, 2]),
        ((0, 0, 1), "auto", {"can_split": False}, [0, 1, 2]),
        ((0, 0, 1), "ranks", {}, [0, 1, 2]),
        ((0, 0, 0), "nodes", {}, [0, 0, 0]),
    ],
    ids=str,
)
def test_the_ranks_of_a_replica_are_equal_within_a_round(nodes, between, attributes, expected):
    def program(comm):
        vars(comm).update(attributes)
        return train(*wrap(comm, mt.LeanDiLoCo(between=between)), range(1))

    assert replicas(run(len(nodes), program, nodes=nodes)) == expected


def test_the_default_on_several_nodes_has_the_bits_of_between_nodes():
    def program(comm):
        methods = "lean_diloco", mt.LeanDiLoCo(between="nodes")
        return [train(*wrap(comm, method), range(9)) for method in methods]

    for default, explicit in run(3, program, nodes=(0, 0, 1)):
        assert default.equal(explicit)


def test_join_works_with_one_rank_per_node_and_otherwise_names_the_remedy():
    def program(comm):
        net, optimizer = wrap(comm)
        with optimizer.join():
            train(net, optimizer, range(3 + comm.rank))
        return values(net)

    assert replicas(run(3, program, nodes=(0, 1, 2))) == [0, 0, 0]
    with pytest.raises(UsageError, match="give the synchronizer between='ranks'"):
        run(3, program, nodes=(0, 0, 1))


@pytest.mark.filterwarnings("error")
def test_a_run_resumes_quietly_on_other_nodes():
    def program(comm):
        net, optimizer = wrap(comm)
        if state is not None:
            restore(state, net, optimizer)
        train(net, optimizer, range(8))
        return saved(net, optimizer), values(net), loss_of(net, batch(9, 0)).item()

    state, losses = None, []
    for nodes in (0, 0, 1), (0, 0, 0), (0, 1, 1, 2):
        states, weights, (loss, *_) = zip(*run(len(nodes), program, nodes=nodes), strict=True)
        assert set(replicas(weights)) == {0}
        state = states[0]
        losses.append(loss)
    assert losses[-1] < losses[0]


def test_a_lazy_module_trains_on_several_nodes():
    def program(comm):
        net = torch.nn.LazyLinear(16, dtype=torch.float64)
        inner = sgd(net.parameters())
        optimizer = mt.DistributedOptimizer(inner, net, comm, synchronizer="lean_diloco")
        return train(net, optimizer, range(3)), train(net, optimizer, [3])

    within_round, after_round = zip(*run(3, program, nodes=(0, 0, 1)), strict=True)
    assert (replicas(within_round), replicas(after_round)) == ([0, 0, 2], [0, 0, 0])


def test_an_infinite_second_moment_does_not_spread():
    def program(comm):
        net = torch.nn.ParameterList([torch.zeros(3, 4)])
        inner = torch.optim.Adam(net.parameters())
        opt = mt.DistributedOptimizer(inner, net, comm, synchronizer=mt.LeanDiLoCo(every=1))
        for _ in range(17):  # the moments are shared after 16
            net[0].grad = torch.ones(3, 4)
            net[0].grad[0, 0] = 1e30 if comm.rank else 1  # its square overflows
            opt.step()
        assert net[0].isfinite().all()
        return inner.state[net[0]]["exp_avg_sq"].isfinite().sum().item()

    assert run(2, program) == [12, 11]
