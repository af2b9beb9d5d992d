"""OneBitDiLoCo with threads as ranks, against one process in plain torch."""

import copy
from functools import partial

import pytest
import torch
from methods import batch, loss_of, network, restore, saved, sgd, trained, values
from torch.optim import SGD, Adam, AdamW

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError
from mpitrain.synchronizers.inner import inner_settings
from tests import worth
from tests.pure.compressors.test_hierarchical import final

network(0)  # drawn before there are threads
each_overlap = pytest.mark.parametrize("overlap", [False, True])


def one_bit(x):
    blocks = x.view(-1, 256)
    mantissa, exponent = torch.frexp(1.25 * blocks.abs().mean(1, keepdim=True))
    return (blocks.sign() * torch.ldexp((256 * mantissa).floor() / 256, exponent)).view_as(x)


class PlainFragment:
    """Some parameters of all `nets`. Each node sends the mean of its `per_node` ranks."""

    def __init__(self, nets, names, per_node):
        self.params = [[net.state_dict()[name] for name in names] for net in nets]
        self.anchor, self.per_node = self.read()[0], per_node
        self.outer = SGD([self.anchor], 1, 0.75, nesterov=True)
        self.residuals = self.owner_residual = 0

    def read(self):
        return torch.stack([torch.cat([x.flatten() for x in own]) for own in self.params])

    def send(self):
        self.sent = self.read()
        deltas = (self.sent - self.anchor).unflatten(0, (-1, self.per_node)).mean(1)
        nodes, count = deltas.shape
        if self.params[0][0].dim() == 1:
            self.anchor.grad = -deltas.bfloat16().double().mean(0).bfloat16().double()
            return
        shards = torch.arange(count).split(-(-count // (256 * len(self.sent))) * 256 * nodes)
        owners = torch.cat([(x - x[0]) // 256 // -(-len(x) // (256 * nodes)) for x in shards])
        totals = deltas + 0.85 * self.residuals
        messages = torch.where(owners == torch.arange(nodes)[:, None], totals, one_bit(totals))
        mean = messages.mean(0) + 0.85 * self.owner_residual
        self.residuals, self.owner_residual = totals - messages, mean - one_bit(mean)
        self.anchor.grad = -one_bit(mean)

    def apply(self):
        if self.anchor.grad is None:
            return
        self.outer.step()
        self.outer.zero_grad()
        for own, new in zip(self.params, self.anchor + self.read() - self.sent, strict=True):
            for param, part in zip(own, new.split([x.numel() for x in own]), strict=True):
                param.copy_(part.view_as(param))


def plain_training(size, per_node, overlap, steps):
    """Return the mean of the replicas, with rounds of two steps."""
    nets = [network() for _ in range(size)]
    optimizers = [SGD(net.parameters(), 0.3 / 0.5 * 0.9 / 4, 0.1) for net in nets]
    weights = [(0, ["0.weight"]), (1, ["2.weight"])] if overlap else [(1, ["0.weight", "2.weight"])]
    layout = [*weights, (1, ["0.bias", "2.bias"])]
    fragments = [(due, PlainFragment(nets, names, per_node)) for due, names in layout]
    for step in range(steps):
        for rank, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            optimizer.zero_grad()
            loss_of(net, batch(rank, step)).backward()
            optimizer.step()
        for due, fragment in fragments:
            fragment.apply()
            if step % 2 == due:
                fragment.send()
            if not overlap:
                fragment.apply()
    return sum(map(values, nets)) / size


@each_overlap
@pytest.mark.parametrize("nodes, per_node", [((0, 0, 0), 1), ((0, 0, 1, 1), 2)])
def test_training_equals_plain_torch(nodes, per_node, overlap):
    found = final(nodes, 7, synchronizer=mt.OneBitDiLoCo(2, overlap))
    expected = plain_training(len(nodes), per_node, overlap, 7)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-7)


@pytest.mark.parametrize("nodes, between", [((0,), "ranks"), ((0, 0), "nodes")])
def test_a_single_replica_trains_as_without_it(nodes, between):
    method = mt.OneBitDiLoCo(2, between=between)
    assert torch.equal(final(nodes, 3, synchronizer=method), final(nodes, 3))


@pytest.mark.parametrize("size", [2, 9])
def test_the_share_of_the_bytes_does_not_grow_with_the_ranks(size):
    def program(comm):
        net = torch.nn.Linear(256, 16 * 18, bias=False)
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer="one_bit_diloco"
        )
        for _ in range(4):
            opt.step()
        return opt.traffic.sent / opt.traffic.dense

    assert run(size, program) == pytest.approx([35 / 1024 / 4] * size, rel=1e-3)


@each_overlap
@pytest.mark.parametrize("steps", [7, 8])
def test_a_save_stores_what_averaged_model_shows(overlap, steps):
    def check(step, net, opt):
        if step + 1 == steps:
            with opt.averaged_model():
                shown = copy.deepcopy(net.state_dict())
            torch.testing.assert_close(saved(net, opt)["model"], shown, rtol=0, atol=0)

    trained(3, steps, between=check, synchronizer=mt.OneBitDiLoCo(overlap=overlap))


@each_overlap
@pytest.mark.parametrize("frozen_at", [(), range(3), range(3, 99)], ids=str)
@pytest.mark.filterwarnings("ignore:saves, snapshots")
def test_resumes_are_exact_after_freezing_and_within_the_first_round(overlap, frozen_at):
    def program(comm, restarts):
        def start():
            net, method = network(), mt.OneBitDiLoCo(overlap=overlap)
            return net, mt.DistributedOptimizer(
                sgd(net.parameters()), net, comm, synchronizer=method
            )

        net, opt = start()
        for step in range(17):
            if step in (9, 11):
                state = saved(net, opt)
                if restarts:
                    net, opt = start()
                    restore(state, net, opt)
            net[0].requires_grad_(step not in frozen_at)
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            opt.step()
        return values(net)

    assert torch.equal(*(run(2, partial(program, restarts=each))[0] for each in (False, True)))


def test_parameters_that_share_memory_get_one_outer_step():
    def program(comm, count):
        memory = torch.zeros(3)
        net = torch.nn.ParameterList([memory] * count)
        method = mt.OneBitDiLoCo(2, overlap=True)
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=method)
        for _ in range(6):
            net[0].grad = torch.ones(3)
            opt.step()
        return memory.tolist()

    assert run(2, partial(program, count=2)) == run(2, partial(program, count=1))


def test_a_rate_that_is_set_after_a_failed_step_gets_a_warning():
    optimizer = sgd(network().parameters())
    conversion = partial(inner_settings.convert, replicas=2)
    settings = inner_settings.InnerSettings(optimizer, conversion)
    settings.begin(None)
    optimizer.param_groups[0]["lr"] *= 0.5
    with pytest.warns(UserWarning, match="lr was set after a step had raised.*was 0.3"):
        settings.begin(None)


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("interval, count", [(1, 1), (2, 0), (3, 0)])
def test_only_saves_less_than_a_round_apart_get_a_warning(overlap, interval, count, recwarn):
    def save(step, net, opt):
        if (step + 1) % interval == 0:
            opt.synchronize()

    trained(2, 3 * interval, between=save, synchronizer=mt.OneBitDiLoCo(2, overlap=overlap))
    said = [str(each.message) for each in recwarn if "have cut" in str(each.message)]
    assert len(said) == count and all("leave at least 2 steps" in text for text in said)


ADAM = {"lr": 0.01, "betas": (0.1, 0.999)}


@pytest.mark.parametrize(
    "name, given, expected",
    [
        ("SGD", {}, {"lr": 0.005}),
        ("SGD", {"momentum": 0.9, "nesterov": True}, {"lr": 0.045, "momentum": 0.1}),
        ("Adam", {}, ADAM),
        ("AdamW", {"lr": torch.tensor(0.02, dtype=torch.float64)}, ADAM | {"weight_decay": 0.1}),
        ("Muon", {}, {"lr": 0.01, "momentum": 0.8, "weight_decay": 0.1}),
    ],
)
def test_the_optimizer_steps_with_converted_settings(name, given, expected):
    if not hasattr(torch.optim, name):
        pytest.skip(f"this torch has no {name}")

    def train(settings, **options):
        def make(params):
            return getattr(torch.optim, name)([x for x in params if x.dim() == 2], **settings)

        return trained(4, 3, make, synchronizer=mt.OneBitDiLoCo(**options))[0][0]

    given = {"lr": 0.02, "weight_decay": 0.2} | given
    torch.testing.assert_close(train(given), train(given | expected, adjust_optimizer=False))


@pytest.mark.parametrize(
    "nodes, between, factor", [((0, 0, 1), "nodes", 0.354), ((0,) * 9, "ranks", 0.707)]
)
def test_the_rate_grows_with_the_replicas_up_to_a_limit(nodes, between, factor):
    def program(comm):
        net, method, seen = network(), mt.OneBitDiLoCo(between=between), []
        adam = Adam(net.parameters(), 1.0)
        adam.register_step_pre_hook(lambda *_: seen.append(adam.param_groups[0]["lr"]))
        mt.DistributedOptimizer(adam, net, comm, synchronizer=method).step()
        assert seen == [pytest.approx(factor, abs=1e-3)]

    run(len(nodes), program, nodes=nodes)


def test_schedulers_closures_and_state_dicts_see_the_programs_settings():
    def program(comm, **options):
        net, seen = network(), []
        opt = mt.DistributedOptimizer(AdamW(net.parameters()), net, comm, **options)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(opt, 0.5)

        def closure():
            seen.append(opt.inner.state_dict()["param_groups"])
            (loss := loss_of(net, batch(comm.rank, 0))).backward()
            return loss

        for _ in range(3):
            opt.step(closure)
            scheduler.step()
        return seen

    assert run(2, partial(program, synchronizer="one_bit_diloco")) == run(2, program)


def test_a_rate_that_is_set_within_the_step_is_refused():
    def with_hook(params):
        optimizer = sgd(params)
        optimizer.register_step_post_hook(lambda *_: optimizer.param_groups[0].update(lr=0.1))
        return optimizer

    with pytest.raises(UsageError, match="lr was set during optimizer.step"):
        trained(2, 1, with_hook, synchronizer="one_bit_diloco")


def test_an_unknown_optimizer_is_told_what_to_set():
    with pytest.raises(UsageError, match="not of Lion.*adjust_optimizer=False.*at most 0.1"):
        trained(2, 1, mt.Lion, synchronizer="one_bit_diloco")
    trained(2, 1, mt.Lion, synchronizer=mt.OneBitDiLoCo(adjust_optimizer=False))


@pytest.mark.parametrize("option", [{"every": 0}, {"overlap": "no"}, {"between": "racks"}], ids=str)
def test_an_invalid_option_is_named(option):
    with pytest.raises(UsageError, match=next(iter(option))):
        mt.OneBitDiLoCo(**option)


@pytest.mark.long
def test_it_learns_more_than_local_sgd_with_as_many_bytes():
    ours, our_bytes = worth.train("Images", 4, worth.ONE_BIT, *worth.Images.dense[4], 1, steps=280)
    theirs, their_bytes = worth.train("Images", 4, worth.LOCAL, 0.1, 0.9, 1, steps=280)
    assert our_bytes < 1.1 * their_bytes
    assert ours < theirs - 0.2  # it leads by 0.38, and without its outer momentum by under 0.1


class Tagged(torch.Tensor):
    """A subclass that holds its values in its own memory."""


@each_overlap
def test_parameters_of_a_subclass_are_averaged_within_a_round(overlap):
    def program(comm):
        net = network()
        net[0].weight = torch.nn.Parameter(net[0].weight.detach().as_subclass(Tagged))
        synchronizer = mt.OneBitDiLoCo(overlap=overlap)
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=synchronizer)
        for step in range(6):
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            opt.step()
        replica = values(net)
        teacher = torch.nn.ParameterList([replica.detach().clone()])
        mt.average_parameters(teacher, comm)
        with opt.averaged_model():
            evaluated = values(net)
        assert torch.equal(values(net), replica)
        opt.synchronize()
        return replica, values(teacher), evaluated, values(net)

    replicas, teachers, evaluated, synchronized = zip(*run(3, program), strict=True)
    for weights in *teachers, *evaluated, *synchronized:
        torch.testing.assert_close(weights, sum(replicas) / 3)
