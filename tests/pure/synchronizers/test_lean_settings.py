"""The measured noise, the shared second moments and the converted settings of `LeanDiLoCo`."""

from functools import partial

import pytest
import torch
from methods import batch, network, trained
from torch.optim import SGD, AdamW

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError

network(0)  # drawn before there are threads
pytestmark = pytest.mark.filterwarnings("error")
LR, DECAY = 0.02, 0.3
EXACT = {"*": None}  # as a compressor


def normal(seed, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def small_model():
    """It has fewer weights than a sketch has numbers, so the sketch is exact."""
    return torch.nn.ParameterList([normal(0, 8, 3, 2), normal(1, 8)])


def small_loss(weights, replica, step):
    """Each replica has rows of its own, and none uses the last."""
    matrix, bias = weights
    inputs = batch(replica, step)[:, :6]
    errors = inputs @ matrix.flatten(1).T + bias - inputs[:, :1].sin()
    return errors[:, replica : replica + 3].square().mean()


def share_second_moments(matrices):
    rows = torch.stack(matrices).mean((0, 2))[:, None]
    columns = torch.stack(matrices).mean((0, 1))
    for matrix in matrices:
        matrix += 1e-6 * rows * columns / columns.mean()
        matrix *= (rows / matrix.mean(1, keepdim=True)).nan_to_num()
        matrix *= columns / matrix.mean(0)


def plain_training(replicas, steps):
    """Return the weights after rounds of four steps, by the formulas of the manual."""
    nets = [small_model() for _ in range(replicas)]
    optimizers = [AdamW(net, betas=(0.3, 0.999 ** min(1, 4 / replicas))) for net in nets]
    anchor = torch.nn.utils.parameters_to_vector(nets[0]).detach()
    velocity, signal, ratios = 0, 1.0, [1.0, 1.0]
    for step in range(steps):
        rate = 0.2 * min(ratios[-2], 2)
        for replica, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            optimizer.param_groups[0].update(lr=LR * rate, weight_decay=DECAY / ratios[-2])
            optimizer.zero_grad()
            small_loss(net, replica, step).backward()
            optimizer.step()
        if step % 16 == 15:
            states = (each.state[net[0]] for net, each in zip(nets, optimizers, strict=True))
            share_second_moments([state["exp_avg_sq"].view(8, 6) for state in states])
        if step % 4 == 3:
            weights = torch.stack([torch.nn.utils.parameters_to_vector(net) for net in nets])
            deltas = weights.detach() - anchor
            mean = deltas.mean(0) * 0.2 * ratios[-1] / rate
            velocity = 0.8 * velocity + mean
            anchor = anchor + 1.5 * mean + 0.7 * velocity
            for net in nets:
                torch.nn.utils.vector_to_parameters(anchor.clone(), net)
            signal = (signal + (deltas.mean(0).square().mean() / deltas.square().mean()).item()) / 2
            ratios.append(max(signal, 1 / replicas) ** -0.5)
    return anchor


@pytest.mark.parametrize("replicas, nodes", [(5, (0,) * 5), (3, (0, 0, 1, 1, 2, 2))], ids=str)
def test_training_equals_plain_torch(replicas, nodes):
    def program(comm):
        net, replica = small_model(), comm.node if comm.node_count > 1 else comm.rank
        inner = AdamW(net, LR, weight_decay=DECAY)
        opt = mt.DistributedOptimizer(
            inner, net, comm, synchronizer="lean_diloco", compressor=EXACT
        )
        for step in range(24):
            opt.zero_grad()
            small_loss(net, replica, step).backward()
            opt.step()
            if step == 11:  # after a round, this changes nothing
                opt.synchronize()
        return torch.nn.utils.parameters_to_vector(net).detach()

    first, *others = run(len(nodes), program, nodes=nodes, turns=True)
    assert all(other.equal(first) for other in others)
    torch.testing.assert_close(first, plain_training(replicas, 24), rtol=0, atol=1e-5)


def noise_of(opt):
    return opt.communication_state()["plan"]["method"]["rounds"]["way"]["noise"]["ratio"]


@pytest.mark.parametrize(
    "nodes, options, count",
    [
        ((0,) * 5, {}, 2000),
        ((0,) * 5, {"overlap": True}, 2000),
        ((0, 0, 1, 1, 2, 2), {}, 2000),
        ((0, 0, 0), {}, 300_000),  # so many are sampled
    ],
    ids=["ranks", "overlap", "nodes", "large"],
)
def test_the_noise_is_that_of_the_deltas_and_equal_on_all_ranks(nodes, options, count):
    """Gradients have a common part of variance 1, and one of their own of variance 4."""
    replicas = len(set(nodes)) if max(nodes) else len(nodes)

    def program(comm):
        net = torch.nn.ParameterList(torch.zeros(count // 100, 100) for _ in range(2))
        method = mt.LeanDiLoCo(2, **options)
        opt = mt.DistributedOptimizer(SGD(net, 1), net, comm, synchronizer=method)
        own = comm.node if comm.node_count > 1 else comm.rank
        gradients = [(normal(i, count) + 2 * normal(10 + 2 * own + i, count)) for i in range(2)]
        for _ in range(14):
            for param, gradient in zip(net, gradients, strict=True):
                param.grad = gradient.float().view_as(param)
            opt.step()
        opt.synchronize()
        return noise_of(opt)

    (ratio,) = set(run(len(nodes), program, nodes=nodes, turns=True))
    assert ratio == pytest.approx((5 / (1 + 4 / replicas)) ** 0.5, rel=0.15)  # 2.5 deviations


def test_a_rank_without_batches_counts_neither_as_noise_nor_as_signal():
    def program(comm):
        net = small_model()
        opt = mt.DistributedOptimizer(AdamW(net), net, comm, synchronizer=mt.LeanDiLoCo(2))
        with opt.join():
            for step in range(18 if comm.rank else 0):
                opt.zero_grad()
                small_loss(net, 0, step).backward()
                opt.step()
        assert all(param.isfinite().all() for param in net)
        return noise_of(opt)

    assert run(3, program, turns=True) == pytest.approx([1, 1, 1], abs=1e-3)


@pytest.mark.parametrize("optimizer", [partial(AdamW, lr=1e-4), partial(SGD, lr=1e-4)])
def test_bfloat16_weights_keep_the_updates_that_dense_training_keeps(optimizer):
    """At 0.02, an update of 1e-4 is rounded to one unit, and one of less than 6e-5 to none."""

    def program(comm, **method):
        net = torch.nn.ParameterList([torch.full((16, 32), 0.02, dtype=torch.bfloat16)])
        opt = mt.DistributedOptimizer(optimizer(net), net, comm, **method)
        for _ in range(64):
            opt.zero_grad()
            (-net[0].sum() * (1 + comm.rank / 64)).backward()
            opt.step()
        return net[0].float().mean().item() - 0.02

    dense, lean = run(2, program)[0], run(2, partial(program, synchronizer="lean_diloco"))[0]
    assert 0.5 * dense < lean < 1.5 * dense  # each outer step is rounded to a few units, too


def test_moments_of_16_bits_keep_their_second_beta():
    def program(comm):
        net = torch.nn.ParameterList([torch.zeros(4), torch.zeros(4, dtype=torch.bfloat16)])
        inner, betas = AdamW({"params": [param]} for param in net), []
        groups = inner.param_groups
        inner.register_step_pre_hook(lambda *_: betas.extend(x["betas"] for x in groups))
        mt.DistributedOptimizer(inner, net, comm, synchronizer="lean_diloco").step()
        return betas

    assert run(5, program, turns=True)[0] == [(0.3, 0.999**0.8), (0.3, 0.999)]


class OtherAdamW(torch.optim.Optimizer):
    """Keeps its moments under other keys than torch."""

    def __init__(self, params, **options):
        self.inner = AdamW(params, **options)
        super().__init__(self.inner.param_groups, self.inner.defaults)
        for group in self.param_groups:
            del group["decoupled_weight_decay"]

    def step(self, closure=None):
        groups = [group | {"decoupled_weight_decay": True} for group in self.param_groups]
        self.inner.param_groups = groups
        self.inner.step()


def test_another_packages_adamw_is_converted_like_torchs():
    def weights(optimizer, adjust_optimizer):
        make = partial(optimizer, lr=LR, weight_decay=DECAY)
        method = mt.LeanDiLoCo(2, adjust_optimizer=adjust_optimizer)
        return trained(3, 10, make, synchronizer=method)[0][0]

    expected = weights(AdamW, True)
    assert weights(OtherAdamW, "adamw").equal(expected)
    assert not weights(OtherAdamW, "adam").equal(expected)  # which leaves the decay as it is
    with pytest.raises(UsageError, match=r"not of OtherAdamW.*adjust_optimizer='adamw'"):
        weights(OtherAdamW, True)


def test_an_optimizer_without_betas_is_no_adam():
    with pytest.raises(UsageError, match="betas, which the groups of Adagrad lack"):
        trained(2, 1, torch.optim.Adagrad, synchronizer=mt.LeanDiLoCo(adjust_optimizer="adam"))


@pytest.mark.parametrize(
    "option",
    [{"every": 0}, {"overlap": "no"}, {"between": "racks"}, {"adjust_optimizer": "lion"}],
    ids=str,
)
def test_an_invalid_option_is_named(option):
    with pytest.raises(UsageError, match=next(iter(option))):
        mt.LeanDiLoCo(**option)


def test_another_packages_adamw_with_a_tensor_rate_gets_no_changing_float():
    """torchao's would compile its step anew for each."""
    floats, decays = set(), set()

    class Recording(OtherAdamW):
        def step(self, closure=None):
            (group,) = self.param_groups
            values = group["lr"], group["weight_decay"], *group["betas"]
            floats.add(tuple(value for value in values if isinstance(value, float)))
            decays.add(float(group["weight_decay"]))
            super().step()

    make = partial(Recording, lr=torch.tensor(LR), weight_decay=DECAY)
    trained(3, 8, make, synchronizer=mt.LeanDiLoCo(2, adjust_optimizer="adamw"))
    assert len(floats) == 1 < len(decays)
    assert max(decays) == pytest.approx(DECAY)


def test_muon_equals_plain_torch():
    def step(net, optimizer, replica, number):
        net[0].grad = normal(0, 6, 8) + normal(1 + 2 * number + replica, 6, 8)
        optimizer.step()

    def program(comm):
        net = torch.nn.ParameterList([normal(0, 6, 8)])
        inner = torch.optim.Muon(net, LR, DECAY)
        opt = mt.DistributedOptimizer(
            inner, net, comm, synchronizer="lean_diloco", compressor=EXACT
        )
        for number in range(16):
            step(net, opt, comm.rank, number)
        return net[0].detach()

    nets = [[normal(0, 6, 8)] for _ in range(2)]
    optimizers = [torch.optim.Muon(net, 1.5 * LR, momentum=0.85) for net in nets]
    anchor, velocity, signal, ratios = normal(0, 6, 8), 0, 1.0, [1.0, 1.0]
    for first in range(0, 16, 4):
        for replica, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            net[0].copy_(anchor)
            optimizer.param_groups[0]["weight_decay"] = DECAY / ratios[-2]
            for number in range(first, first + 4):
                step(net, optimizer, replica, number)
        deltas = torch.stack([net[0] for net in nets]) - anchor
        mean = deltas.mean(0) * 0.4 * ratios[-1] / 1.5
        velocity = 0.6 * velocity + mean
        anchor = anchor + 1.5 * mean + 0.4 * velocity
        signal = (signal + (deltas.mean(0).square().mean() / deltas.square().mean()).item()) / 2
        ratios.append(max(signal, 1 / 2) ** -0.5)

    torch.testing.assert_close(run(2, program, turns=True)[0], anchor, rtol=0, atol=1e-5)


@pytest.mark.parametrize("trains_at_first, rate", [(True, 1), (False, 0.2)])
def test_freezing_16_bit_weights_does_not_change_their_groups_rate(trains_at_first, rate):
    def program(comm):
        net = torch.nn.ParameterList([torch.zeros(4), torch.zeros(4, dtype=torch.bfloat16)])
        net[1].requires_grad_(trains_at_first)
        inner, rates = SGD(net, 1), []
        inner.register_step_pre_hook(lambda *_: rates.append(inner.param_groups[0]["lr"]))
        opt = mt.DistributedOptimizer(inner, net, comm, synchronizer="lean_diloco")
        opt.step()
        net[1].requires_grad_(False)
        opt.step()
        opt.synchronize()
        return rates

    assert run(2, program, turns=True)[0] == pytest.approx([rate, rate])
