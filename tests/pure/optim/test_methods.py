"""Methods whole, all ranks as threads, against twins in plain torch that share no line of them."""

import copy

import pytest
import torch
from methods import batch, loss_of, network, saved, sgd, trained, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError

CODES = {
    **{
        name: name
        for name in (
            "bf16",
            "fp16",
            "int8",
            "int4",
            "qsgd",
            "terngrad",
            "natural",
            "one_bit",
            "sign",
            "ef_sign",
        )
    },
    "top_k": mt.TopK(0.05),
    "random_k": mt.RandomK(0.1),
    "threshold": mt.Threshold(0.02),
    "dgc": mt.DGC(0.05, momentum=0.0, warmup=8),
    "gtop_k": mt.GTopK(0.05),
    "scale_com": mt.ScaleCom(0.05),
    "power_sgd": mt.PowerSGD(1, warmup=3),
    "fast_sgd": mt.FastSGD(0.05),
    "by name": {"0.*": mt.PowerSGD(1, warmup=3), "*.weight": mt.TopK(0.05)},
}
METHODS = {
    **{name: {"compressor": code} for name, code in CODES.items()},
    "local_sgd": {"synchronizer": mt.LocalSGD(every=4)},
    "post-local": {"synchronizer": mt.LocalSGD(every=4, start=3)},
    "local int8": {"synchronizer": mt.LocalSGD(every=4), "compressor": "int8"},
    "local top_k": {"synchronizer": mt.LocalSGD(every=4), "compressor": mt.TopK(0.05)},
    "growing": {"synchronizer": mt.LocalSGD(every=1, grow=1, moments=2)},
    "diloco": {"synchronizer": mt.DiLoCo(every=4)},
    "streaming": {
        "synchronizer": mt.DiLoCo(every=4, fragments=2, delay=1, mixing=0.5),
        "compressor": mt.TopK(0.05),
    },
    "sparse_loco": {"synchronizer": mt.SparseLoCo(every=4, share=0.2)},
    "lean_diloco": {"synchronizer": mt.LeanDiLoCo()},
    "lean_diloco overlap": {"synchronizer": mt.LeanDiLoCo(overlap=True)},
    "gossip fast_sgd": {"synchronizer": mt.Gossip(), "compressor": mt.FastSGD(0.3)},
    "cocod": {"synchronizer": mt.CoCoD(every=3), "compressor": "int8"},
    "easgd": {"synchronizer": mt.EASGD(every=3)},
    "stale": {"synchronizer": mt.Stale(start=2), "compressor": mt.TopK(0.05)},
    "gossip": {"synchronizer": mt.Gossip()},
    "gossip int8": {"synchronizer": mt.Gossip("ring", every=2), "compressor": "int8"},
    "one_bit_diloco": {"synchronizer": mt.OneBitDiLoCo()},
    "one_bit_diloco overlap": {"synchronizer": mt.OneBitDiLoCo(overlap=True)},
}
EXACT = 1e-12


network(0), network(1)  # drawn before there are threads


# -- twins ---------------------------------------------------------------------------------------


def averaged(steps, size, code=None, optimizer=sgd, least=2):
    """Train one model with the mean of all ranks' gradients.

    code(parameter, grads) -> the mean, of parameters of at least so many dimensions.
    """
    net = network()
    optimizer = optimizer(net.parameters())
    for step in range(steps):
        found = []
        for rank in range(size):
            loss = loss_of(net, batch(rank, step))
            found.append(torch.autograd.grad(loss, list(net.parameters())))
        for param, *grads in zip(net.parameters(), *found, strict=True):
            mean = sum(grads) / size
            param.grad = code(param, grads) if code and param.dim() >= least else mean
        optimizer.step()
    return values(net)


def top_k_twin(share):
    """Return a code that keeps a residual for every parameter and rank."""
    owed = {}

    def code(param, grads):
        total = torch.zeros_like(param)
        for rank, grad in enumerate(grads):
            have = grad + owed.get((id(param), rank), 0)
            count = -int(-share * param.numel() // 1)
            limit = have.abs().flatten().sort(descending=True).values[count - 1]
            sent = torch.where(have.abs() >= limit, have, 0).float().double()
            owed[id(param), rank] = have - sent
            total += sent
        return total / len(grads)

    return code


def parted(steps, size, every, start=0):
    """Train a model for each rank, and average them after every so many steps and at the end."""
    nets = [network() for _ in range(size)]
    optimizers = [sgd(net.parameters()) for net in nets]
    for step in range(steps):
        for rank, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            optimizer.zero_grad()
            loss_of(net, batch(rank, step)).backward()
        if step < start:
            for params in zip(*(net.parameters() for net in nets), strict=True):
                mean = sum(param.grad for param in params) / size
                for param in params:
                    param.grad = mean.clone()
        for optimizer in optimizers:
            optimizer.step()
        if step >= start and ((step - start + 1) % every == 0 or step == steps - 1):
            with torch.no_grad():
                for params in zip(*(net.parameters() for net in nets), strict=True):
                    mean = sum(params) / size
                    for param in params:
                        param.copy_(mean)
    return values(nets[0])


# -- the same as the twin ------------------------------------------------------------------------


def ended(size, steps, **options):
    """Return the parameters of all ranks, which are equal to the bit once the round is over."""

    def finish(step, net, opt):
        if step == steps - 1:
            opt.synchronize()

    found = trained(size, steps, between=finish, **options)
    assert all(torch.equal(each[0], found[0][0]) for each in found)
    return found[0][0]


@pytest.mark.long
@pytest.mark.few(2)
@pytest.mark.parametrize("size", [2, 3, 5])
def test_top_k_is_the_twin_with_a_residual(size):
    mine = ended(size, 8, compressor=mt.TopK(0.05))
    torch.testing.assert_close(mine, averaged(8, size, top_k_twin(0.05)), rtol=0, atol=EXACT)


@pytest.mark.long
@pytest.mark.few(5)
@pytest.mark.parametrize("name, error", [("bf16", 2**-7), ("int8", 2**-6)])
@pytest.mark.parametrize("size", [2, 3, 5])
def test_narrow_numbers_train_like_wide_ones(size, name, error):
    mine, dense = ended(size, 8, compressor=name), averaged(8, size)
    moved = (dense - values(network())).abs().max()
    assert 0 < (mine - dense).abs().max() < error * moved


@pytest.mark.few(5)
@pytest.mark.parametrize("size", [2, 3, 5])
@pytest.mark.parametrize("start", [0, 3])
def test_local_steps_are_those_of_the_twin(size, start):
    mine = ended(size, 13, synchronizer=mt.LocalSGD(every=4, start=start))
    torch.testing.assert_close(mine, parted(13, size, 4, start), rtol=0, atol=EXACT)


def test_before_its_start_local_sgd_is_bulk_synchronous_to_the_bit():
    assert torch.equal(ended(3, 5, synchronizer=mt.LocalSGD(every=4, start=5)), ended(3, 5))


def test_a_round_of_one_step_is_bulk_synchronous_to_the_bit():
    assert torch.equal(ended(3, 5, synchronizer=mt.LocalSGD(every=1)), ended(3, 5))


@pytest.mark.few(4)
@pytest.mark.parametrize("name", sorted(METHODS.keys() - {"diloco", "streaming"}))
def test_on_one_rank_every_method_is_the_plain_optimizer(name):
    assert torch.equal(ended(1, 6, **METHODS[name]), averaged(6, 1))


# -- checkpoints ---------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.few(9)
@pytest.mark.parametrize("name", METHODS)
def test_a_run_that_was_saved_goes_on_like_one_that_was_not(name):
    kept = {}

    def save(step, net, opt):
        if step == 9:
            kept[opt.comm.rank] = copy.deepcopy(saved(net, opt))

    whole = trained(3, 20, between=save, **METHODS[name])
    again = trained(3, 10, first=10, state=kept[0], **METHODS[name])
    assert all(torch.equal(a[0], b[0]) for a, b in zip(whole, again, strict=True))


@pytest.mark.long
@pytest.mark.few(7)
@pytest.mark.parametrize("name", METHODS)
def test_a_run_goes_on_with_other_ranks_and_with_another_method(name):
    kept = {}

    def save(step, net, opt):
        if step == 5:
            kept[opt.comm.rank] = copy.deepcopy(saved(net, opt))

    trained(3, 6, between=save, **METHODS[name])
    for other in (METHODS[name], {}, METHODS["top_k"]):
        found = trained(2, 5, first=6, state=kept[1], **other)
        assert all(torch.isfinite(each[0]).all() for each in found)


def test_what_is_owed_is_the_same_after_a_load_on_other_ranks():
    owed, kept = {}, {}

    def save(step, net, opt):
        if step == 5:
            owed[opt.comm.rank] = sum(
                tensor.double()
                for tensor in opt.communication_state()["plan"]["method"]["kept"][
                    "gradients"
                ].values()
                if tensor.shape == (32, 24)
            )
            kept[opt.comm.rank] = copy.deepcopy(saved(net, opt))

    trained(3, 6, between=save, compressor=mt.TopK(0.05))
    held = kept[0]["communication"]["plan"]["method"]["kept"]["gradients"]["0.weight"]
    torch.testing.assert_close(held, sum(owed.values()) / 3, rtol=0, atol=EXACT)
    assert held.any()


# -- programs as people write them ---------------------------------------------------------------


@pytest.mark.parametrize("name", ["bf16", "int8", "top_k"])
def test_two_backwards_a_step_are_one_of_their_sum(name):
    def program(comm, parts):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, **METHODS[name])
        for step in range(4):
            opt.zero_grad()
            data = batch(comm.rank, step)
            for part in data.split(len(data) // parts):
                (loss_of(net, part) / parts).backward()
            opt.step()
        return values(net)

    once, twice = (run(2, lambda comm, parts=parts: program(comm, parts))[0] for parts in (1, 2))
    moved = (once - values(network())).abs().max()
    assert (once - twice).abs().max() < (0.5 if name == "top_k" else 0.05) * moved


@pytest.mark.long
@pytest.mark.few(9)
@pytest.mark.parametrize("name", METHODS)
def test_frozen_and_unused_parameters_stay_as_they_are(name):
    def program(comm):
        net = network()
        net[0].weight.requires_grad_(False)
        net.extra = torch.nn.Linear(32, 32).double()  # nobody uses it
        torch.nn.init.eye_(net.extra.weight)
        before = net[0].weight.clone(), net.extra.weight.clone()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, **METHODS[name])
        for step in range(6):
            opt.zero_grad()
            loss_of(net[:3], batch(comm.rank, step)).backward()
            opt.step()
        return torch.equal(before[0], net[0].weight) and torch.equal(before[1], net.extra.weight)

    assert all(run(3, program))


@pytest.mark.parametrize("name", ["bf16", "int8", "top_k", "local_sgd"])
def test_clipping_sees_what_the_optimizer_will(name):
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, **METHODS[name])
        norms = []
        for step in range(5):
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            before = torch.cat([p.grad.flatten() for p in net.parameters()]).norm()
            norms.append(float(opt.clip_grad_norm_(0.01)))
            after = torch.cat([p.grad.flatten() for p in net.parameters()]).norm()
            assert norms[-1] == pytest.approx(float(before)) and after < 0.0101
            opt.step()
        opt.synchronize()
        return norms, values(net)

    first, *others = run(3, program)
    assert all(torch.equal(first[1], other[1]) for other in others)
    assert all((first[0] == other[0]) == (name != "local_sgd") for other in others)


def test_what_is_owed_to_a_layer_waits_until_somebody_uses_it():
    def kept(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=0.0), net, comm, compressor=mt.TopK(0.05)
        )
        found = []
        for step in range(4):
            opt.zero_grad()
            layers = net if step != 2 else net[2:]
            data = batch(comm.rank, step)
            (layers(data) if step != 2 else layers(data[:, :1].expand(8, 32))).sum().backward()
            opt.step()
            state = opt.communication_state()["plan"]["method"]["kept"]["gradients"]
            found.append(state["0.weight"].clone())
        return found

    for _, before, resting, after in run(2, kept):
        assert before.any() and torch.equal(before, resting) and not torch.equal(before, after)


def test_gradients_that_are_cleared_without_a_step_leave_nothing_behind():
    def program(comm, breaks):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, compressor=mt.TopK(0.05))
        for step in range(6):
            if breaks:
                opt.zero_grad()
                loss_of(net, batch(comm.rank, 50 + step)).backward()
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            opt.step()
        return values(net)

    plain, broken = (run(2, lambda comm, b=b: program(comm, b))[0] for b in (False, True))
    assert torch.equal(plain, broken)


def test_two_optimizers_have_a_method_each():
    def program(comm):
        nets = [network(seed) for seed in (0, 1)]
        opts = [
            mt.DistributedOptimizer(sgd(net.parameters()), net, comm, **METHODS[name])
            for net, name in zip(nets, ("int8", "top_k"), strict=True)
        ]
        for step in range(5):
            for net, opt in zip(nets, opts, strict=True):
                opt.zero_grad()
                loss_of(net, batch(comm.rank, step)).backward()
                opt.step()
        return [values(net) for net in nets]

    first, second = run(2, program)
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))
    assert torch.equal(first[0], ended(2, 5, compressor="int8"))


# -- refused at construction ---------------------------------------------------------------------


@pytest.mark.parametrize(
    "options, said",
    [
        ({"compressor": "int9"}, "did you mean 'int8'"),
        ({"synchronizer": "localsgd"}, "did you mean 'local_sgd'"),
        ({"compressor": "sparse_loco"}, "pass it as synchronizer="),
        ({"synchronizer": "fast_sgd"}, "pass it as compressor="),
        ({"synchronizer": "matcha"}, "this is a topology"),
        ({"synchronizer": mt.LocalSGD}, "LocalSGD"),
        ({"compressor": "top_k", "schedule": "dear"}, "choose schedule='wait_free'"),
        ({"synchronizer": "local_sgd", "compressor": "sign"}, "choose compressor='ef_sign'"),
        ({"synchronizer": "local_sgd", "schedule": "dear"}, "leave out schedule"),
    ],
)
def test_what_cannot_work_is_refused_with_the_nearest_that_does(options, said):
    net = network()
    with pytest.raises(UsageError, match=said):
        mt.DistributedOptimizer(sgd(net.parameters()), net, **options)


def test_gossip_refuses_what_takes_all_ranks_at_once():
    with pytest.raises(UsageError, match="choose 'int8'"):
        mt.Gossip().check(4, mt.PowerSGD())


@pytest.mark.parametrize("options", [{"every": 0}, {"every": 2.5}, {"start": -1}, {"every": True}])
def test_a_number_of_steps_that_is_none_is_refused(options):
    with pytest.raises(UsageError, match="give a number of steps"):
        mt.LocalSGD(**options)
