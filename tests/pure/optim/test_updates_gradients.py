"""Updates beyond step(): gradients that accumulate, are missing, clipped, written or scaled."""

import pickle

import pytest
import torch
from deferred import BATCH, MODES, SIZE, STEPS, batch, check, trained

from mpitrain.errors import UsageError
from mpitrain.executors.runners.spans import span_of
from mpitrain.gradients.pending import Pending
from mpitrain.optim.deferred.keepers import Arriving
from mpitrain.optim.optimizer import DistributedOptimizer

pytestmark = pytest.mark.long


@pytest.mark.few(5)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("quiet", [True, False])
def test_gradients_accumulate_over_backwards(mode, quiet):
    def one_step(model, opt, step, x):
        opt.zero_grad()
        if quiet and isinstance(opt, DistributedOptimizer):
            with opt.no_sync():
                model(x).square().mean().backward()
                model(2 * x).square().mean().backward()
        else:
            model(x).square().mean().backward()
            model(2 * x).square().mean().backward()
        model(-x).square().mean().backward()
        opt.step()

    check(mode, one_step)


@pytest.mark.few(4)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("clear", ["never", "every other", "zeros"])
def test_gradients_that_are_not_cleared_accumulate_over_steps(mode, clear):
    def one_step(model, opt, step, x):
        if clear == "zeros":
            opt.zero_grad(set_to_none=False)
        elif clear == "every other" and step % 2:
            opt.zero_grad()
        model(x).square().mean().backward()
        opt.step()

    check(mode, one_step)


@pytest.mark.parametrize("mode", MODES)
def test_a_forward_and_backward_between_step_and_clearing(mode):
    def one_step(model, opt, step, x):
        model(x).square().mean().backward()
        opt.step()
        torch.autograd.grad(model(x).sum(), list(model.parameters()))
        opt.zero_grad()
        assert all(p.grad is None for p in model.parameters())

    check(mode, one_step)


@pytest.mark.parametrize("mode", MODES)
def test_layers_used_now_and_then(mode):
    def one_step(model, opt, step, x):
        opt.zero_grad()
        for layer in model.layers[: 1 + step % 4]:
            x = layer(x).tanh()
        x.square().mean().backward()
        opt.step()

    check(mode, one_step)


@pytest.mark.parametrize("mode", MODES)
def test_ranks_that_use_different_layers(mode):
    """Rank r uses layers r and r + 1 of four; the oracle adds up what each would do."""

    def output(model, x, rank, step):
        for layer in model.layers[(rank + step) % 2 : (rank + step) % 2 + 2]:
            x = layer(x).tanh()
        return x.square().sum()

    def one_step(model, opt, step, x):
        opt.zero_grad()
        rank = 0 if torch.equal(x, batch(step)[:BATCH]) else 1
        output(model, x, rank, step).backward()
        opt.step()

    def whole(model, opt, step, x):
        opt.zero_grad()
        sum(
            output(model, x[r * BATCH : (r + 1) * BATCH], r, step) / SIZE for r in range(SIZE)
        ).backward()
        opt.step()

    check(mode, one_step, whole, bucket_bytes=1)


@pytest.mark.parametrize("mode", MODES)
def test_the_own_clipping_gives_one_process(mode):
    def one_step(model, opt, step, x):
        opt.zero_grad()
        model(x).square().mean().backward()
        if isinstance(opt, DistributedOptimizer):
            norm = opt.clip_grad_norm_(0.01)
        else:
            norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        assert norm > 0.01
        opt.step()

    check(mode, one_step)


def test_priority_lets_torch_clip_and_the_user_read_and_write():
    def one_step(model, opt, step, x):
        opt.zero_grad()
        model(x).square().mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        model.layers[0].bias.grad.mul_(2)
        model.layers[2].bias.grad = model.layers[2].bias.grad * 3
        model.layers[0].weight.grad = None
        assert model.layers[1].weight.grad.norm() > 0
        opt.step()

    check("priority", one_step)


@pytest.mark.parametrize("mode", MODES)
def test_a_gradient_that_the_user_puts_in_place_of_the_mean(mode):
    def one_step(model, opt, step, x):
        opt.zero_grad()
        model(x).square().mean().backward()
        model.layers[2].bias.grad = torch.full((6,), 0.1 * step, dtype=torch.float64)
        model.layers[0].weight.grad = None
        opt.step()

    check(mode, one_step)


MEMORY = {
    "a verb": lambda grad: span_of(grad, "all_reduce").address,
    "a verb on its data": lambda grad: span_of(grad.data, "all_reduce").address,
    "data_ptr": lambda grad: grad.data_ptr(),
    "numpy": lambda grad: grad.numpy().ctypes.data,
    "storage": lambda grad: grad.storage().data_ptr() and grad.data_ptr(),
    "pickle": lambda grad: pickle.loads(pickle.dumps(grad)).shape == grad.shape and grad.data_ptr(),
    "dlpack": lambda grad: torch.from_dlpack(grad).data_ptr(),
}


@pytest.mark.few(4)
@pytest.mark.parametrize("take", MEMORY)
def test_what_takes_the_memory_of_a_gradient_under_way_waits_for_it_or_raises(take):
    def one_step(model, opt, step, x):
        opt.zero_grad()
        model(x).square().mean().backward()
        grad = model.layers[0].weight.grad
        if step and type(grad) is Pending and type(grad.keeper) is Arriving:
            assert MEMORY[take](grad) == grad.slot.view.data_ptr() != 0
            assert not grad.slot.view.isnan().any()
        elif step and type(grad) is Pending:
            with pytest.raises(UsageError, match="call opt.synchronize"):
                MEMORY[take](grad)
        else:
            seen.append(step)
        opt.step()

    for mode in MODES:
        seen = []
        trained(mode, one_step)
        assert set(seen) == {0}


def test_code_in_c_that_takes_the_memory_of_a_gradient_under_way_raises():
    def one_step(model, opt, step, x):
        opt.zero_grad()
        model(x).square().mean().backward()
        if step:
            with pytest.raises(
                (RuntimeError, UsageError),  # some versions of torch ask it first
                match="Cannot access data pointer|call opt.synchronize",
            ):
                torch.utils.dlpack.to_dlpack(model.layers[0].weight.grad)
        opt.step()

    trained("dear", one_step)


@pytest.mark.parametrize("mode", MODES)
def test_a_scaler_skips_alike_and_leaves_nothing_pending(mode):
    def one_step(model, opt, step, x):
        scaler = vars(model).setdefault(
            "scaler", torch.amp.GradScaler("cpu", 256.0, growth_interval=2)
        )
        opt.zero_grad()
        loss = scaler.scale(model(x).square().mean())
        last = torch.equal(x[-BATCH:], batch(step)[-BATCH:])
        if step in (0, 3, STEPS - 1) and last:  # only the last rank overflows
            loss = loss * float("inf")
        loss.backward()
        scaler.unscale_(opt)
        scaler.step(opt)
        scaler.update()

    def finish(model, opt):
        return [p.detach() * 1 for p in model.parameters()] + [
            torch.tensor(model.scaler.get_scale())
        ]

    check(mode, one_step, finish=finish)
