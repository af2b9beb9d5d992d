"""DeAR: gradients and the optimizer's state in pieces: what that changes, and what is refused."""

import copy

import pytest
import torch
from dear_net import (
    OPTIMIZERS,
    Lamb,
    Net,
    assert_close,
    batch,
    drop_optimizers,  # noqa: F401  for every test
    mine,
    pair,
    steps,
    wrap,
)

from mpitrain.errors import UsageError

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.many_ranks]


def after_backward(comm):
    model = Net()
    opt = wrap(comm, model)
    steps(model, opt, lambda step: mine(comm, batch(comm.size, step)), count=2)
    opt.zero_grad()
    model(mine(comm, batch(comm.size, 2))).square().mean().backward()
    return model, opt


READS = {
    "clip": lambda ps: torch.nn.utils.clip_grad_norm_(ps, 1.0),
    "clip foreach": lambda ps: torch.nn.utils.clip_grad_norm_(ps, 1.0, foreach=True),
    "clip value": lambda ps: torch.nn.utils.clip_grad_value_(ps, 1.0),
    "norm": lambda ps: ps[0].grad.norm(),
    "copy": lambda ps: ps[0].grad.clone(),
    "numpy": lambda ps: ps[0].grad.numpy(),
    "item": lambda ps: ps[0].grad.sum().item(),
    "scale": lambda ps: ps[0].grad.mul_(2),
    "add": lambda ps: ps[0].grad.add_(ps[0]),
    "step": lambda ps: torch.optim.SGD(ps, lr=0.1).step(),
}


@pytest.mark.few(3)
@pytest.mark.parametrize("read", READS)
def test_reading_a_gradient_that_is_in_pieces_raises(comm, read):
    model, opt = after_backward(comm)
    with pytest.raises((UsageError, RuntimeError)) as caught:
        READS[read](list(model.parameters()))
    if read != "numpy":  # torch itself refuses that one
        assert "opt.synchronize()" in str(caught.value)
    opt.step()


def test_synchronize_makes_gradients_readable_and_step_still_right(comm):
    model, opt = after_backward(comm)
    opt.synchronize()
    oracle = pair(comm, count=2)[2]
    oracle.zero_grad()
    oracle(batch(comm.size, 2)).square().mean().backward()
    for p, q in zip(model.parameters(), oracle.parameters(), strict=True):
        torch.testing.assert_close(p.grad, q.grad, rtol=1e-9, atol=1e-12)
    opt.step()
    assert_close(model, pair(comm, count=3)[2])


def test_state_dict_refuses_and_names_what_to_call(comm):
    opt = pair(comm)[1]
    with pytest.raises(UsageError, match="full_state_dict.*Checkpoints"):
        opt.state_dict()


@pytest.mark.few(2)
@pytest.mark.parametrize("name", ["sgd", "adamw", "adafactor", "lamb", "sign"])
def test_the_full_state_dict_is_that_of_one_process_and_goes_both_ways(comm, name):
    make = OPTIMIZERS[name]
    model, opt, oracle, inner = pair(comm, make)
    full, plain = opt.full_state_dict(), inner.state_dict()
    assert full["param_groups"] == plain["param_groups"]
    assert full["state"].keys() == plain["state"].keys()
    for index, state in plain["state"].items():
        assert state.keys() == full["state"][index].keys()
        for key, value in state.items():
            torch.testing.assert_close(full["state"][index][key], value, rtol=1e-9, atol=1e-12)
    opt.synchronize()
    again, third = Net(), Net()
    for net in (again, third):
        net.load_state_dict(model.state_dict())
    resumed = wrap(comm, again, make, bucket_bytes=100)  # cut in other places
    resumed.load_state_dict(copy.deepcopy(full))
    alone = make(third.parameters())
    alone.load_state_dict(copy.deepcopy(full))
    for net, optimizer, part in ((model, opt, True), (again, resumed, True), (third, alone, False)):
        steps(
            net,
            optimizer,
            lambda step, part=part: (
                mine(comm, batch(comm.size, step + 6)) if part else batch(comm.size, step + 6)
            ),
            3,
        )
    assert_close(again, model)
    assert_close(third, model)


def test_loading_a_state_in_the_middle_replaces_that_of_the_pieces(comm):
    model, opt, oracle, inner = pair(comm)
    saved, weights = copy.deepcopy(inner.state_dict()), copy.deepcopy(oracle.state_dict())
    steps(model, opt, lambda step: mine(comm, batch(comm.size, step + 30)), 2)
    model.load_state_dict(weights)
    opt.load_state_dict(saved)
    steps(model, opt, lambda step: mine(comm, batch(comm.size, step + 6)), 3)
    steps(oracle, inner, lambda step: batch(comm.size, step + 6), 3)
    assert_close(model, oracle)


def test_each_rank_holds_its_part_of_the_state_and_nothing_more(comm):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(100, 200), torch.nn.Linear(200, 100))
    opt = wrap(comm, model, bucket_bytes=50_000)
    for _ in range(2):
        opt.zero_grad()
        model(torch.ones(1, 100)).sum().backward()
        opt.step()
    held = sum(
        value.numel() for state in opt.state.values() for value in state.values() if value.dim()
    )
    total = 2 * sum(p.numel() for p in model.parameters())
    assert abs(held - total / comm.size) <= 2 * 16 * len(opt.gradients.arena.buckets)


def test_the_learning_rate_of_each_step_is_the_one_that_counts(comm):
    def train(model, opt, part):
        for step in range(6):
            opt.zero_grad()
            model(part(batch(comm.size, step))).square().mean().backward()
            opt.step()
            opt.param_groups[0]["lr"] = 0.1 / (step + 1)  # while the update is under way
            opt.param_groups[0]["momentum"] = 0.5

    model, oracle = Net(), Net()
    train(
        model,
        wrap(comm, model, lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9)),
        lambda x: mine(comm, x),
    )
    train(oracle, torch.optim.SGD(oracle.parameters(), lr=0.1, momentum=0.9), lambda x: x)
    assert_close(model, oracle)


class GlobalNorm(Lamb):
    """An optimizer whose update of a tensor depends on all others."""

    @torch.no_grad()
    def step(self, closure=None):
        params = [p for group in self.param_groups for p in group["params"]]
        norm = torch.stack([p.grad.norm() for p in params]).norm()
        for p in params:
            p.sub_(0.1 * p.grad / norm)


@pytest.mark.filterwarnings("ignore:.*schedule=")
def test_an_optimizer_that_cannot_be_cut_gives_one_process(comm):
    model, _, oracle, _ = pair(comm, GlobalNorm)
    assert_close(model, oracle)


@pytest.mark.filterwarnings("ignore:.*schedule=")
def test_lbfgs_takes_its_closure(comm):
    def train(model, opt, part):
        def closure():
            opt.zero_grad()
            loss = model(part(batch(comm.size, 0))).square().mean()
            loss.backward()
            return loss

        for _ in range(3):
            opt.step(closure)

    model, oracle = Net(), Net()
    train(model, wrap(comm, model, torch.optim.LBFGS), lambda x: mine(comm, x))
    train(oracle, torch.optim.LBFGS(oracle.parameters()), lambda x: x)
    assert_close(model, oracle, rtol=1e-7)  # it searches: rounding grows


def test_a_closure_is_refused(comm):
    opt = wrap(comm, Net())
    with pytest.raises(UsageError, match="takes no closure"):
        opt.step(lambda: None)
