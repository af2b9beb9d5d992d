"""The cheap evaluations and saves of `LeanDiLoCo`. The oracles are formulas in plain torch."""

import copy
from functools import partial

import pytest
import torch
from methods import batch, loss_of, network, sgd, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.synchronizers.lean import batches

network(0)  # drawn before there are threads
pytestmark = pytest.mark.filterwarnings("error", "ignore:saves, snapshots")
THREE, UNEVEN = (0, 0, 0), (0, 0, 0, 1, 1)
adam = partial(torch.optim.AdamW, lr=0.01)


def start(comm, optimizer=adam, dtype=torch.float64, method=mt.LeanDiLoCo, **options):
    net = network().to(dtype)
    net[2].weight.data = net[2].weight.data.t().contiguous().t()  # its pieces are scattered
    inner = optimizer(net.parameters())
    return net, mt.DistributedOptimizer(inner, net, comm, synchronizer=method(2, **options))


def train(net, opt, steps):
    for step in steps:
        opt.zero_grad()
        loss_of(net, batch(opt.comm.rank, step).to(net[0].weight.dtype)).backward()
        opt.step()
    return values(net)


def on(nodes, program):
    return run(len(nodes), program, nodes=nodes, turns=True, seconds=20)


def assert_equal(found, expected, atol=0):
    torch.testing.assert_close(found, expected, rtol=0, atol=atol)


def one_bit(delta):
    """Return the signs times 1.25 mean magnitudes of each 256 values, cut to bfloat16."""
    blocks = delta.reshape(-1, 256)
    scales = 1.25 * blocks.abs().mean(1, keepdim=True).float()
    scales = (scales.view(torch.int32) >> 16 << 16).view(torch.float32)
    return torch.where(blocks < 0, -scales, scales).to(delta.dtype).view(delta.shape)


def test_within_a_round_the_model_is_the_anchor_plus_the_one_bit_mean():
    def program(comm):
        net, opt = start(comm)
        train(net, opt, range(2))
        anchor = copy.deepcopy(net[0])
        train(net, opt, [2])
        own = copy.deepcopy(net[0])
        opt.synchronize()
        return anchor, own, net[0]

    anchors, replicas, means = zip(*on(THREE, program), strict=True)
    deltas = [one_bit(replica.weight - anchors[0].weight) for replica in replicas]
    for mean in means:
        assert_equal(mean.weight, anchors[0].weight + one_bit(sum(deltas) / 3), atol=1e-15)
        assert_equal(mean.bias, sum(replica.bias for replica in replicas) / 3, atol=1e-15)


def test_larger_nodes_count_more_in_the_one_bit_mean():
    def program(comm):
        net = torch.nn.ParameterList([torch.zeros(4, 512)])
        inner = torch.optim.SGD(net.parameters(), lr=1)
        method = mt.LeanDiLoCo(adjust_optimizer=False)
        with mt.DistributedOptimizer(inner, net, comm, synchronizer=method) as opt:
            (net[0].sum() * (-10 if comm.node else 10)).backward()
            opt.step()
        return net[0].detach()

    mean = (3 * -10 + 2 * 10) / 5
    for weight in on(UNEVEN, program):
        assert_equal(weight, torch.full_like(weight, 1.25**2 * mean))


def test_weights_that_all_ranks_have_loaded_stay_as_they_are():
    def program(comm):
        net, opt = start(comm)
        train(net, opt, range(3))
        net.load_state_dict(network(1).state_dict())
        opt.synchronize()
        assert_equal(values(net), values(network(1)))

    network(1)
    on((0, 0), program)


class MasterSGD(torch.optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {"lr": 0.05})

    @torch.no_grad()
    def step(self, closure=None):
        for param in self.param_groups[0]["params"]:
            master = self.state[param].setdefault("master", param.float())
            param.copy_(master.sub_(param.grad, alpha=0.05))


MASTERS = {"optimizer": MasterSGD, "dtype": torch.bfloat16, "adjust_optimizer": False}
CASES = {
    "bfloat16": (THREE, {"dtype": torch.bfloat16}),
    "overlap": (THREE, {"overlap": True, "optimizer": sgd}),
    "nodes": (UNEVEN, {}),
    "nodes, overlap, master weights": ((0, 0, 1), {"overlap": True, **MASTERS}),
    "ranks on nodes": ((0, 0, 1), {"between": "ranks"}),
}


@pytest.mark.parametrize("case", CASES)
def test_a_save_stores_what_was_evaluated_and_resumes_exactly(case, tmp_path, monkeypatch):
    nodes, options = CASES[case]
    monkeypatch.setattr(batches, "BATCH_COUNT", 600)

    def program(comm):
        net, opt = start(comm, **options)
        train(net, opt, range(3))
        opt.full_state_dict()
        stored, expected = values(net), train(net, opt, range(3, 6))

        net, opt = start(comm, **options)
        for step in range(3):
            train(net, opt, [step])
            with opt.averaged_model():
                evaluated = values(net)
        assert_equal(evaluated, stored)
        with mt.Checkpoints(tmp_path, comm=comm) as checkpoints:
            with opt.averaged_model():
                checkpoints.save(3, net, opt)
            assert_equal(train(net, opt, range(3, 6)), expected)

            net, opt = start(comm, **options)
            checkpoints.load(net, opt)
        assert_equal(values(net), stored)
        assert_equal(train(net, opt, range(3, 6)), expected)
        return stored

    first, *others = on(nodes, program)
    assert all(other.equal(first) for other in others)


def test_a_ranks_own_state_from_within_a_round_evaluates_as_before():
    def program(comm):
        net, opt = start(comm)
        train(net, opt, range(3))
        states = copy.deepcopy([net.state_dict(), opt.state_dict()])
        with opt.averaged_model():
            expected = [values(net)]
        expected.append(train(net, opt, range(3, 5)))
        net, opt = start(comm)
        net.load_state_dict(states[0])
        opt.load_state_dict(states[1])
        with torch.inference_mode(), opt.averaged_model():
            assert_equal(values(net), expected[0])
        assert_equal(train(net, opt, range(3, 5)), expected[1])

    on((0, 0, 1), program)


def moments_around_a_save(optimizer, shape=(768,), **options):
    """Return the state of a parameter on each of three ranks before a save, and the common one."""

    def program(comm):
        net = torch.nn.ParameterList([torch.zeros(shape, dtype=torch.float64)])
        method = mt.LeanDiLoCo(2, **options)
        opt = mt.DistributedOptimizer(optimizer(net.parameters()), net, comm, synchronizer=method)
        for step in range(2):
            (net[0].view(4, 8, 24) * batch(comm.rank, step)).sum().backward()
            opt.step()
            opt.zero_grad()
        before = copy.deepcopy(opt.state[net[0]])
        state = opt.full_state_dict()
        assert state["mpitrain"]["method"]["kept"]["moves"].keys() <= {":turn"}
        return before, state["state"][0]

    before, after = zip(*on(THREE, program), strict=True)
    assert_equal(after[1:], after[:2])
    return before, after[0]


def from_owners(states, key):
    chunks = [state[key].flatten().chunk(3)[rank] for rank, state in enumerate(states)]
    return torch.cat(chunks).bfloat16().double().view_as(states[0][key])


def test_a_save_clears_first_moments_and_takes_the_others_from_their_owners():
    before, after = moments_around_a_save(partial(adam, amsgrad=True))
    assert not after["exp_avg"].any() and after["step"] == 2
    for key in "exp_avg_sq", "max_exp_avg_sq":
        assert_equal(after[key], from_owners(before, key))
    before, after = moments_around_a_save(sgd)
    assert_equal(after["momentum_buffer"], from_owners(before, "momentum_buffer"))


def test_a_row_that_only_another_replica_has_used_keeps_its_second_moment():
    def program(comm):
        net = torch.nn.ParameterList([torch.zeros(3, 256)])
        opt = mt.DistributedOptimizer(adam(net.parameters()), net, comm, synchronizer="lean_diloco")
        net[0][comm.rank - 1].sum().backward()
        opt.step()
        return opt.full_state_dict()["state"][0]["exp_avg_sq"]

    mean = torch.full((3, 256), (1 - 0.999) / 3)
    torch.testing.assert_close(on(THREE, program), [mean] * 3, rtol=2**-8, atol=0)


def test_muon_keeps_its_momentum():
    before, after = moments_around_a_save(torch.optim.Muon, (32, 24))
    assert_equal(after["momentum_buffer"], from_owners(before, "momentum_buffer"))


def test_the_state_of_an_optimizer_that_is_not_converted_takes_the_exact_mean():
    before, after = moments_around_a_save(adam, adjust_optimizer=False)
    for key in "exp_avg", "exp_avg_sq":
        assert_equal(after[key], sum(state[key] for state in before) / 3, atol=1e-12)


@pytest.mark.parametrize("between", ["nodes", "ranks"])
def test_the_bytes_between_nodes_are_those_of_the_formats(between):
    def program(comm):
        net = torch.nn.ParameterList([torch.zeros(256, 256)])
        method = mt.LeanDiLoCo(2, between=between)
        opt = mt.DistributedOptimizer(adam(net.parameters()), net, comm, synchronizer=method)

        def step():
            net[0].grad = None
            (net[0] * torch.randn(256, 256)).sum().backward()
            opt.step()

        def evaluate():
            with opt.averaged_model():
                pass

        costs = []
        for action in step, step, step, evaluate, opt.full_state_dict, opt.close:
            before = opt.traffic.total_off_node
            action()
            costs.append(opt.traffic.total_off_node - before)
        return torch.tensor(costs[1:])

    one_round, bfloat16_half = 256 * 35, 256 * 256  # a block of 256 values has 35 bytes
    row_and_column_means = 2 * 256 * 4 * 3 // 2  # around a ring of four ranks
    save = one_round + bfloat16_half + row_and_column_means
    expected = torch.tensor([one_round, 0, one_round, save, 0])
    assert_equal(sum(on((0, 0, 1, 1), program)[:2]), expected, atol=64)  # and step counters


def test_ranks_with_unequal_steps_save_and_resume_on_other_ranks(tmp_path):
    def save(comm):
        net, opt = start(comm)
        with opt.join():
            train(net, opt, range([5, 3, 0][comm.rank]))
        with mt.Checkpoints(tmp_path, comm=comm) as checkpoints:
            checkpoints.save(5, net, opt)
        return values(net), outer_momentum(opt)

    def resume(comm):
        net, opt = start(comm)
        with mt.Checkpoints(tmp_path, comm=comm) as checkpoints:
            checkpoints.load(net, opt)
        assert opt.state_dict()["mpitrain"]["method"]["owner"]  # it stays divided
        opt.synchronize()
        assert not opt.state_dict()["mpitrain"]["method"]["owner"]
        loaded = values(net), outer_momentum(opt)
        return loaded, train(net, opt, range(5, 7))

    saved = on(THREE, save)
    loaded, trained = zip(*on((0, 0, 1, 1), resume), strict=True)
    assert_equal([*saved, *loaded], [saved[0]] * 7)
    assert_equal(trained[1:], trained[:-1])


def outer_momentum(opt):
    momentum = opt.full_state_dict()["mpitrain"]["method"]["kept"]["outer momentum"]
    assert all(tensor.any() for tensor in momentum.values())
    return copy.deepcopy(momentum)


def test_state_that_a_save_under_inference_mode_has_copied_can_be_trained():
    def program(comm):
        net = torch.nn.ParameterList(torch.ones(2, 3) for _ in range(comm.size))
        opt = mt.DistributedOptimizer(torch.optim.AdamW(net), net, comm, synchronizer="lean_diloco")
        net[comm.rank].sum().backward()  # only this rank gets state for it
        opt.step()
        with torch.inference_mode():
            opt.full_state_dict()
        sum(net).sum().backward()
        opt.step()
        return [opt.state[param]["step"].item() for param in net]

    assert run(3, program) == [[2, 2, 2]] * 3
