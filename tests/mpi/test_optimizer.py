"""Training: n ranks with a batch of b do what one process does with a batch of n * b.

Networks of other shapes: see test_optimizer_networks; what is kept and what is refused: see
test_optimizer_state and test_optimizer_refusals.
"""

import pytest
import torch
from training import (
    BATCH,
    MLP,
    SCHEDULES,
    STEPS,
    adamw,
    assert_equal_on_all_ranks,
    compare_training,
    loss_of,
    sgd,
    train,
    usual,
)

from mpitrain.optim.optimizer import DistributedOptimizer

pytestmark = pytest.mark.mpi


@pytest.mark.long
@pytest.mark.smoke
@pytest.mark.odd_ranks
@pytest.mark.many_ranks
@pytest.mark.few(7)
@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("make", [sgd, adamw])
@pytest.mark.parametrize("bucket_bytes", ["auto", 1, 1000])
def test_twenty_steps_equal_one_process(comm, make, schedule, bucket_bytes):
    compare_training(comm, usual, make, schedule=schedule, bucket_bytes=bucket_bytes)


@pytest.mark.parametrize("algorithm", ["library", "ring"])
def test_the_algorithm_changes_nothing_but_rounding(comm, algorithm):
    compare_training(comm, usual, algorithm=algorithm)


@pytest.mark.few(3)
@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("make", [sgd, adamw])
def test_sums_that_are_exact_give_one_process_bit_for_bit(comm, make, schedule):
    """Gradients are small integers divisible by the number of ranks, so their mean is exact too."""
    torch.manual_seed(comm.rank)
    model = torch.nn.Linear(6, 4, dtype=torch.float64)
    opt = DistributedOptimizer(
        make(model.parameters()), model, comm, schedule=schedule, bucket_bytes=64
    )
    torch.manual_seed(0)
    oracle = torch.nn.Linear(6, 4, dtype=torch.float64)
    inner = make(oracle.parameters())
    for step in range(STEPS):
        generator = torch.Generator().manual_seed(step)
        weights = torch.randint(-8, 9, (comm.size, 4), generator=generator).double()
        x = torch.randint(-8, 9, (6,), generator=generator).double()
        opt.zero_grad()
        (model(x) * weights[comm.rank] * comm.size).sum().backward()
        opt.step()
        inner.zero_grad()
        (oracle(x) * weights).sum().backward()
        inner.step()
    assert torch.equal(model.weight, oracle.weight) and torch.equal(model.bias, oracle.bias)
    assert_equal_on_all_ranks(comm, model)


@pytest.mark.few(3)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_gradients_set_to_none_by_the_user(comm, schedule):
    def one_step(model, opt, step, x, y):
        for p in model.parameters():
            p.grad = None
        loss_of(model, x, y).backward()
        opt.step()

    compare_training(comm, one_step, schedule=schedule)


@pytest.mark.few(2)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_gradients_zeroed_in_place(comm, schedule):
    def one_step(model, opt, step, x, y):
        opt.zero_grad(set_to_none=False)
        loss_of(model, x, y).backward()
        opt.step()

    compare_training(comm, one_step, schedule=schedule)


@pytest.mark.few(3)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_two_backwards_before_one_step_accumulate(comm, schedule):
    def one_step(model, opt, step, x, y):
        opt.zero_grad()
        loss_of(model, x, y).backward()
        loss_of(model, y @ torch.ones(3, 5, dtype=x.dtype), x[:, :3]).backward()
        opt.step()

    compare_training(comm, one_step, schedule=schedule)


@pytest.mark.few(2)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_no_sync_accumulates_and_reduces_once(comm, schedule):
    def one_step(model, opt, step, x, y):
        opt.zero_grad()
        with opt.no_sync():
            loss_of(model, x, y).backward()
            loss_of(model, 2 * x, y).backward()
        loss_of(model, -x, y).backward()
        opt.step()

    def whole(model, opt, step, x, y):
        opt.zero_grad()
        (loss_of(model, x, y) + loss_of(model, 2 * x, y) + loss_of(model, -x, y)).backward()
        opt.step()

    compare_training(comm, one_step, oracle_step=whole, schedule=schedule)


def test_torch_clips_the_norm_of_the_mean(comm):
    def one_step(model, opt, step, x, y):
        opt.zero_grad()
        (20 * loss_of(model, x, y)).backward()
        assert torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5) > 0.5
        opt.step()

    compare_training(comm, one_step)


def clip(model, opt, max_norm, norm_type=2.0):
    """Clip through the wrapper, or with torch where the oracle has none."""
    if isinstance(opt, DistributedOptimizer):
        return opt.clip_grad_norm_(max_norm, norm_type)
    return torch.nn.utils.clip_grad_norm_(model.parameters(), max_norm, norm_type)


@pytest.mark.few(5)
@pytest.mark.parametrize("norm_type", [2.0, 1.0, float("inf")])
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_clip_grad_norm_of_the_optimizer_returns_the_norm_of_the_mean(comm, schedule, norm_type):
    norms = []

    def one_step(model, opt, step, x, y):
        opt.zero_grad()
        (20 * loss_of(model, x, y)).backward()
        norms.append(clip(model, opt, 0.5, norm_type))
        opt.step()

    compare_training(comm, one_step, schedule=schedule)
    torch.testing.assert_close(norms[:STEPS], norms[STEPS:], rtol=1e-10, atol=0)


@pytest.mark.few(3)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_grad_scaler_skips_the_same_steps_as_one_process(comm, schedule):
    """In some steps the last rank alone overflows: every rank skips and lowers the scale."""
    scales = []

    def make_step():
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=4)

        def one_step(model, opt, step, x, y):
            opt.zero_grad()
            loss = scaler.scale(loss_of(model, x, y))
            if step in (0, 7, STEPS - 1):  # the last sample belongs to the last rank
                overflows = x.shape[0] > BATCH or comm.rank == comm.size - 1
                loss = loss * float("inf") if overflows else loss
            loss.backward()
            scaler.unscale_(opt)
            clip(model, opt, 1.0)
            scaler.step(opt)
            scaler.update()
            scales.append(scaler.get_scale())

        return one_step

    compare_training(comm, make_step(), adamw, oracle_step=make_step(), schedule=schedule)
    assert scales[:STEPS] == scales[STEPS:]


@pytest.mark.few(3)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_lr_schedulers_drive_the_wrapper(comm, schedule):
    def make_step(schedulers):
        def one_step(model, opt, step, x, y):
            if step == 0:
                schedulers.append(
                    torch.optim.lr_scheduler.OneCycleLR(opt, max_lr=0.2, total_steps=STEPS + 1)
                )
            usual(model, opt, step, x, y)
            schedulers[0].step()

        return one_step

    opt = compare_training(comm, make_step([]), oracle_step=make_step([]), schedule=schedule)
    assert isinstance(opt, torch.optim.Optimizer)
    assert opt.param_groups is opt.inner.param_groups


def test_a_closure_sees_the_mean_loss_and_lbfgs_takes_one_process_steps(comm):
    def make(params):
        return torch.optim.LBFGS(params, lr=0.5, max_iter=3, line_search_fn="strong_wolfe")

    def one_step(model, opt, step, x, y):
        def closure():
            opt.zero_grad()
            loss = loss_of(model, x, y)
            loss.backward()
            return loss

        if step < 5:
            opt.step(closure)

    model, oracle = MLP(seed=comm.rank), MLP(seed=0)
    opt = DistributedOptimizer(make(model.parameters()), model, comm)
    train(comm, model, opt, one_step)
    train(comm, oracle, make(oracle.parameters()), one_step, size=comm.size)
    for p, q in zip(model.parameters(), oracle.parameters(), strict=True):
        torch.testing.assert_close(p, q, rtol=1e-6, atol=1e-9)  # the line search amplifies rounding
    assert_equal_on_all_ranks(comm, model)
