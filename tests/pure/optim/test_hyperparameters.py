"""Hyper-parameters that part are found in the next step, on every rank, and named."""

from contextlib import nullcontext

import pytest
import torch

from mpitrain import LocalSGD
from mpitrain.comm.threaded import run
from mpitrain.errors import Disagreement, UsageError
from mpitrain.optim.optimizer import DistributedOptimizer
from mpitrain.synchronizers.inner.optimizer_state import (
    get_hyperparameters,
    override_hyperparameters,
)

SIZE = 3


def steps(comm, change, rate=0.1, count=6, scaler=None):
    """Train two groups, where `change(opt, step)` is made after each step; return what was said."""
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.Linear(2, 1))
    groups = [{"params": layer.parameters(), "lr": rate} for layer in net]
    opt = DistributedOptimizer(torch.optim.AdamW(groups, betas=(0.9, 0.99)), net, comm)
    opt.register_state(scaler)
    try:
        for step in range(count):
            opt.zero_grad()
            loss = net(torch.ones(2, 3)).sum()
            if scaler is None:
                loss.backward()
                opt.step()
            else:
                scaler.scale(loss).backward()
                scaler.step(opt)
                scaler.update()
            change(opt, step)
    except Disagreement as error:
        return step, str(error).partition(":")[0]


def lower(opt, step):
    if step == 2 and opt.comm.rank == 1:
        opt.param_groups[1]["lr"] /= 2


def in_place(opt, step):
    if step == 2 and opt.comm.rank == 2:
        opt.param_groups[0]["lr"].mul_(2)


def on_the_first(opt, step):
    if step == 2 and opt.comm.rank == 0:
        opt.param_groups[1]["lr"] *= 2


def another_beta(opt, step):
    if step == 2 and opt.comm.rank == 1:
        opt.param_groups[0]["betas"] = (0.9, 0.95)


@pytest.mark.parametrize(
    "change, rate, said",
    [
        (lower, 0.1, "lr of parameter group 1 is 0.1 on rank 0 and 0.05 on rank 1"),
        (on_the_first, 0.1, "lr of parameter group 1 is 0.1 on rank 1 and 0.2 on rank 0"),
        (in_place, torch.tensor(0.5), "lr of parameter group 0 is 0.5 on rank 0 and 1.0 on rank 2"),
        (
            another_beta,
            0.1,
            "betas of parameter group 0 is [0.9, 0.99] on rank 0 and [0.9, 0.95] on rank 1",
        ),
    ],
)
def test_what_one_rank_has_changed_is_named_on_all_of_them(change, rate, said):
    assert (
        run(
            SIZE,
            lambda comm: steps(
                comm, change, torch.as_tensor(rate).clone() if torch.is_tensor(rate) else rate
            ),
        )
        == [(4, said)] * SIZE
    )


def test_what_all_ranks_change_is_right():
    def change(opt, step):
        for group in opt.param_groups:
            group["lr"] *= 0.9
            group["comment"] = f"{opt.comm.rank} at {step}"  # no hyper-parameter

    assert run(SIZE, lambda comm: steps(comm, change)) == [None] * SIZE


def other_groups(opt, step):
    if step == 2:
        opt.param_groups[1]["params"] += opt.param_groups.pop(0)["params"]


def other_groups_on_one_rank(opt, step):
    if step == 2 and opt.comm.rank == 2:
        opt.param_groups[0]["params"].append(opt.param_groups[1]["params"].pop())


def test_groups_may_change_but_on_all_ranks():
    said = (
        "the list of parameters, by group, is [[0, 1], [2, 3]] on rank 0 and "
        "[[0, 1, 3], [2]] on rank 2"
    )
    assert run(SIZE, lambda comm: steps(comm, other_groups)) == [None] * SIZE
    assert run(SIZE, lambda comm: steps(comm, other_groups_on_one_rank)) == [(4, said)] * SIZE


def test_the_scale_of_a_scaler_is_compared():
    def program(comm):
        scaler = torch.amp.GradScaler("cpu", 64.0 if comm.rank < 2 else 32.0)
        return steps(comm, lambda opt, step: None, scaler=scaler)

    assert (
        run(SIZE, program)
        == [(1, "the scale of the GradScaler is 64.0 on rank 0 and 32.0 on rank 2")] * SIZE
    )


def test_functions_among_the_options_are_compared_by_name():
    def wrap(comm, decays):
        net = torch.nn.Linear(3, 1)
        group = {"params": net.parameters(), "decays": decays}
        DistributedOptimizer(torch.optim.SGD([group], lr=0.1), net, comm)

    def program(comm):
        wrap(comm, lambda param: param.ndim > 1)  # another object on each rank
        with pytest.raises(Disagreement, match="decays.*lower.*in_place"):
            wrap(comm, [lower, in_place][comm.rank])

    run(2, program)


class Estimates(torch.optim.SGD):
    """An optimizer that keeps what it finds out in its parameter groups."""

    def step(self, closure=None):
        super().step(closure)
        for group in self.param_groups:
            group["length"] = float(group["params"][0].grad.norm())


@pytest.mark.parametrize("lowers", [False, True])
def test_of_ranks_that_step_by_themselves_only_what_the_program_sets_is_compared(lowers):
    def program(comm):
        net = torch.nn.Linear(3, 1)
        own = Estimates([{"params": net.parameters(), "length": 0.0}], lr=0.1)
        opt = DistributedOptimizer(own, net, comm, synchronizer=LocalSGD(every=2))
        for step in range(6):
            opt.zero_grad()
            net(torch.full((2, 3), 1.0 + comm.rank)).sum().backward()
            opt.step()
            if lowers and step == 1 and comm.rank == 1:
                opt.param_groups[0]["lr"] = 0.05

    with pytest.raises(Disagreement, match="^lr of") if lowers else nullcontext():
        run(2, program)


def test_parameters_that_came_later_are_refused():
    def change(opt, step):
        opt.param_groups[0]["params"].append(torch.nn.Parameter(torch.ones(1)))

    def program(comm):
        with pytest.raises(UsageError, match="not averaged: call add_param_group"):
            steps(comm, change)

    run(SIZE, program)


def test_a_rank_borrows_the_tensors_and_tuples_of_another_for_a_step():
    own, other = (
        torch.optim.Adam([torch.ones(1)], torch.tensor(x), betas=(x, 0.5)) for x in (0.25, 0.75)
    )
    group = own.param_groups[0]
    with override_hyperparameters(own, get_hyperparameters(other)):
        assert (group["lr"].item(), group["betas"]) == (0.75, (0.75, 0.5))
        group["betas"] = (0.1, 0.2)
    assert (group["lr"].item(), group["betas"]) == (0.25, (0.1, 0.2))
