"""A run that resumes from torch.save(optimizer.state_dict()) equals one that never stopped."""

import io
import warnings

import pytest
import torch
from methods import batch, loss_of, network, sgd, trained, values

import mpitrain as mt
from mpitrain.comm.threaded import run

SIZE, STEPS = 3, 14
METHODS = {
    "top_k": {"compressor": mt.TopK(0.1)},
    "power_sgd": {"compressor": "power_sgd"},
    "local_sgd": {"synchronizer": mt.LocalSGD(every=4, start=6)},
    "growing": {"synchronizer": mt.LocalSGD(every=2, grow=1)},
    "diloco": {"synchronizer": mt.DiLoCo(every=4)},
    "diloco top_k": {"synchronizer": mt.DiLoCo(every=4, fragments=2), "compressor": mt.TopK(0.1)},
    "easgd": {"synchronizer": mt.EASGD(every=3)},
    "gossip": {"synchronizer": mt.Gossip(every=3, overlap=False)},
}


def reloaded(state):
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


def train(net, opt, steps):
    for step in steps:
        opt.zero_grad()
        loss_of(net, batch(opt.comm.rank, step)).backward()
        opt.step()


def resumed(options, stop, save, steps=STEPS, wrap=lambda net: net):
    """Return each rank's parameters. save(rank, states of all ranks) picks the one to load."""
    first = trained(SIZE, stop, **options)
    states = [reloaded((opt.state_dict(), net.state_dict())) for _, opt, net in first]

    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), wrap(net), comm, **options)
        optimizer_state, model_state = save(comm.rank, states)
        opt.load_state_dict(optimizer_state)
        net.load_state_dict(model_state)
        train(net, opt, range(stop, steps))
        opt.synchronize()
        return values(net)

    return run(SIZE, program)


def uninterrupted(options, steps=STEPS, after=lambda step, opt: None):
    def between(step, net, opt):
        after(step + 1, opt)
        if step + 1 == steps:
            opt.synchronize()

    return trained(SIZE, steps, between=between, **options)[0][0]


def own(rank, states):
    return states[rank]


def assert_all_equal(results, expected):
    for result in results:
        torch.testing.assert_close(result, expected, rtol=0, atol=1e-12)


@pytest.mark.filterwarnings("error:.*state_dict")
@pytest.mark.parametrize("stop", [4, 7])
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.long
def test_each_rank_resumes_from_its_own_dict_at_any_step(method, stop):
    assert_all_equal(resumed(METHODS[method], stop, own), uninterrupted(METHODS[method]))


def test_a_round_that_was_loaded_can_be_ended_at_once():
    options = METHODS["diloco"]
    assert_all_equal(resumed(options, 6, own, steps=6), uninterrupted(options, 6))


def test_parameters_are_matched_by_position_when_their_names_change():
    options = METHODS["diloco top_k"]
    assert_all_equal(resumed(options, 7, own, wrap=torch.nn.Sequential), uninterrupted(options))


@pytest.mark.long
def test_a_dict_that_is_loaded_and_saved_again_keeps_the_seed_of_random_rounding():
    def twice(rank, states):
        def program(comm):
            net = network()
            opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, compressor="qsgd")
            opt.load_state_dict(states[comm.rank][0])
            return opt.state_dict()

        return run(SIZE, program)[rank], states[rank][1]

    options = {"compressor": "qsgd"}
    assert_all_equal(resumed(options, 5, twice), uninterrupted(options))


def test_loading_its_own_live_dict_changes_nothing():
    options = METHODS["diloco top_k"]
    result = uninterrupted(options, after=lambda _, opt: opt.load_state_dict(opt.state_dict()))
    assert_all_equal([result], uninterrupted(options))


@pytest.mark.long
@pytest.mark.filterwarnings("error:.*state_dict")
@pytest.mark.parametrize(
    "options",
    [
        METHODS["top_k"],
        METHODS["diloco top_k"],
        {"synchronizer": "cocod"},
        {"synchronizer": "stale"},
    ],
)
def test_one_full_state_dict_resumes_all_ranks(options):
    states = []

    def save(step, opt):
        if step == 7:
            state = reloaded(opt.full_state_dict())
            if opt.comm.rank == 0:
                states.extend([state, [p.detach().clone() for p in opt.gradients.params]])

    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, **options)
        net.load_state_dict(dict(zip(net.state_dict(), states[1], strict=True)))
        opt.load_state_dict(reloaded(states[0]))
        train(net, opt, range(7, STEPS))
        opt.synchronize()
        return values(net)

    expected = uninterrupted(options, after=save)
    assert_all_equal(run(SIZE, program), expected)


def test_the_dict_of_another_rank_is_loaded_with_a_warning():
    with pytest.warns(UserWarning, match="rank 1 of 3 loads the state_dict.. of rank 0 of 3"):
        results = resumed(METHODS["top_k"], 5, lambda rank, states: reloaded(states[0]))
    assert_all_equal(results, results[0])


@pytest.mark.parametrize("synchronizer", ["stale", "ssp", mt.CoCoD(every=2), "gossip"])
def test_updates_in_flight_are_named(synchronizer):
    def check(step, opt):
        if step == 3 and opt.comm.rank == 0:
            with pytest.warns(UserWarning, match="in flight: call synchronize"):
                opt.state_dict()

    assert uninterrupted({"synchronizer": synchronizer}, 4, check).isfinite().all()


def test_dicts_pass_to_and_from_a_plain_optimizer():
    (_, opt, net), *_ = trained(SIZE, 2, **METHODS["top_k"])
    plain = sgd(net.parameters())
    plain.load_state_dict(reloaded(opt.state_dict()))
    before = opt.traffic.residual
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        opt.load_state_dict(plain.state_dict())
    assert opt.traffic.residual == before > 0
    assert trained(SIZE, 1)[0][1].state_dict().keys() == {"state", "param_groups"}


@pytest.mark.long
def test_broadcast_optimizer_state_leaves_each_rank_its_residual():
    options = METHODS["top_k"]
    result = uninterrupted(
        options, after=lambda _, opt: mt.broadcast_optimizer_state(opt, opt.comm)
    )
    assert_all_equal([result], uninterrupted(options))
