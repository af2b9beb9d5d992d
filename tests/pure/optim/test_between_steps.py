"""What programs do to gradients and parameters between steps: trained as by one process.

Ranks are threads on which nothing arrives before it is awaited; the oracle is plain torch with the
whole batch. Each habit is one that programs have of torch's own optimizers.
"""

import pytest
import torch
from deferred import BATCH, MODES, SIZE, batch

from mpitrain.comm.threaded import run
from mpitrain.errors import Disagreement
from mpitrain.optim.optimizer import DistributedOptimizer

ALL = {"at_end": {"schedule": "at_end"}, "wait_free": {"schedule": "wait_free"}, **MODES}
STEPS = 6


class Net(torch.nn.Module):
    """A convolution, which has an order in memory to choose, and two layers."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first = torch.nn.Conv2d(2, 3, 2)
        self.second = torch.nn.Linear(6, 5)
        self.third = torch.nn.Linear(5, 5)
        self.double()

    def forward(self, x):  # (batch, 6)
        x = x.to(self.first.weight.dtype)
        x = self.first(torch.stack([x, x.square()], 1).view(-1, 2, 2, 3)).tanh().flatten(1)
        return self.third(self.second(x).tanh())


def masked(p):
    return (torch.arange(p.numel()).view(p.shape) % 3 > 0).to(p.dtype)


def grad_data(model, kept):
    for p in model.parameters():
        p.grad.data = p.grad.data * masked(p)


def grad_replaced(model, kept):
    for p in model.parameters():
        p.grad = p.grad * masked(p)


def grad_of_another_shape(model, kept):
    """In-place changes of the tensor object, undone for the optimizer: its memory stays."""
    for p in model.parameters():
        p.grad.unsqueeze_(0)
        p.grad = p.grad[0].mul_(masked(p))


def detached_and_halved(model, kept):
    """The old way of clearing, which a view refuses."""
    for p in model.parameters():
        p.grad.detach_()
        p.grad.mul_(0.5)


def kept_gradients(model, kept):
    """Momentum by hand: the gradients of the last step were kept, and not copied."""
    before = kept.get("grads")
    kept["grads"] = [p.grad for p in model.parameters()]
    if before:
        for p, old in zip(model.parameters(), before, strict=True):
            p.grad = p.grad + 0.5 * old


def kept_views(model, kept):
    """The same with what shares their memory: a flat view, a numpy array."""
    before = kept.get("views")
    kept["views"] = [
        p.grad.view(-1) if i % 2 else p.grad.numpy() for i, p in enumerate(model.parameters())
    ]
    if before:
        for p, old in zip(model.parameters(), before, strict=True):
            p.grad = p.grad + 0.5 * torch.as_tensor(old).view(p.shape)


def exchanged_gradients(model, kept):
    a, b = model.second.bias, model.third.bias
    a.grad, b.grad = b.grad, a.grad


def other_order_in_memory(model, kept):
    formats = torch.channels_last, torch.contiguous_format
    model.to(memory_format=formats[kept.setdefault("count", 0) % 2])
    kept["count"] += 1


def there_and_back(model, kept):
    model.float().double()


def moved_to_shared_memory(model, kept):
    model.share_memory()


def values_from_a_vector(model, kept):
    vector = torch.nn.utils.parameters_to_vector(model.parameters()).detach() * 0.99
    torch.nn.utils.vector_to_parameters(vector, model.parameters())


HABITS = (
    grad_data,
    grad_replaced,
    grad_of_another_shape,
    detached_and_halved,
    values_from_a_vector,
    there_and_back,
    other_order_in_memory,
    exchanged_gradients,
    moved_to_shared_memory,
    kept_gradients,
    kept_views,
)


def train(model, opt, batches, habit, clear, readable):
    kept = {}
    for x in batches:
        if clear != "never":
            opt.zero_grad(set_to_none=clear == "none")
        model(x).square().mean().backward()
        readable()
        habit(model, kept)
        opt.step()


def make(model, momentum=0.9):
    return torch.optim.SGD(model.parameters(), 0.05, momentum=momentum)


def check(mode, habit, clear="none", build=Net, make=make, rtol=1e-10):
    """Compare the parameters of all ranks with those of one process."""
    models = [build() for _ in range(SIZE)]

    def program(comm):
        model = models[comm.rank]
        opt = DistributedOptimizer(make(model), model, comm, bucket_bytes=200, **ALL[mode])
        part = slice(comm.rank * BATCH, (comm.rank + 1) * BATCH)
        train(
            model,
            opt,
            [batch(step)[part] for step in range(STEPS)],
            habit,
            clear,
            opt.synchronize if "dear" in mode else lambda: None,
        )
        opt.synchronize()
        return [p.detach() for p in model.parameters()]

    one = build()
    train(one, make(one), [batch(step) for step in range(STEPS)], habit, clear, lambda: None)
    for found in run(SIZE, program, lazy=True):
        for p, q in zip(found, one.parameters(), strict=True):
            torch.testing.assert_close(p, q.detach(), rtol=rtol, atol=1e-3 * rtol)


@pytest.mark.long
@pytest.mark.few(4)
@pytest.mark.parametrize("mode", ["wait_free", "priority", "dear"])
@pytest.mark.parametrize("habit", HABITS)
def test_a_habit_between_steps_trains_as_in_one_process(mode, habit):
    check(mode, habit, rtol=1e-6 if habit is there_and_back else 1e-10)


@pytest.mark.few(3)
@pytest.mark.parametrize("clear", ["never", "zeros"])
@pytest.mark.parametrize("habit", [grad_data, grad_replaced, other_order_in_memory, kept_views])
def test_gradients_that_are_not_cleared_go_on_from_what_the_user_made_of_them(habit, clear):
    check("at_end", habit, clear)


@pytest.mark.parametrize("mode", ["wait_free", "priority"])
def test_gradients_that_are_kept_while_others_are_added_to_them_stay(mode):
    """The tensors are kept, added to by another backward, and cleared from the parameters."""

    def train(model, clear, batches):
        seen = []
        for number, x in enumerate(batches):
            if number % 2 == 0:
                clear()
            model(x).square().mean().backward()
            if number == 2:
                kept = [p.grad for p in model.parameters()]
            if number > 2:
                seen += [grad.clone() for grad in kept]
        return seen

    models = [Net() for _ in range(SIZE)]

    def program(comm):
        model = models[comm.rank]
        opt = DistributedOptimizer(make(model), model, comm, bucket_bytes=200, **ALL[mode])
        part = slice(comm.rank * BATCH, (comm.rank + 1) * BATCH)
        return train(model, opt.zero_grad, [batch(step)[part] for step in range(STEPS)])

    one = Net()
    expected = train(one, one.zero_grad, [batch(step) for step in range(STEPS)])
    for found in run(SIZE, program, lazy=True):
        for grad, other in zip(found, expected, strict=True):
            torch.testing.assert_close(grad, other, rtol=1e-10, atol=1e-13)


def converted(model, kept):
    kept["steps"] = kept.get("steps", 0) + 1
    if kept["steps"] == 2:
        model.double()
    elif kept["steps"] == 4:  # one unit less between the last two layers
        for p, part in (
            (model.second.weight, slice(4)),
            (model.second.bias, slice(4)),
            (model.third.weight, (slice(None), slice(4))),
        ):
            p.data, p.grad = p.data[part], None


@pytest.mark.parametrize("mode", ["wait_free", "priority"])
def test_parameters_of_another_dtype_and_shape_are_followed(mode):
    check(
        mode,
        converted,
        build=lambda: Net().float(),
        rtol=1e-4,
        make=lambda model: make(model, momentum=0),
    )


def test_a_model_that_one_rank_alone_has_converted_is_found():
    def program(comm):
        model = Net()
        opt = DistributedOptimizer(make(model), model, comm, **ALL["wait_free"])
        for step in range(4):
            if step == 2 and comm.rank == 1:
                model.to(memory_format=torch.channels_last)
            opt.zero_grad()
            model(batch(step)).sum().backward()
            opt.step()

    with pytest.raises(Disagreement, match="memory format.*contiguous on rank 0 and strided from"):
        run(SIZE, program)


def test_the_arena_stays_where_it_is_unless_somebody_keeps_gradients():
    def program(comm):
        model = Net()
        opt = DistributedOptimizer(make(model), model, comm, **ALL["wait_free"])
        places, grad = [], None
        for step in range(STEPS):
            opt.zero_grad()
            model(batch(step)).sum().backward()
            places.append(next(iter(opt.gradients.arena.flats.values())).data_ptr())
            if step == 3:
                grad = model.third.bias.grad
                value = grad.clone()
            opt.step()
        assert torch.equal(grad, value)
        return [places.count(place) for place in dict.fromkeys(places)]

    assert run(SIZE, program) == [[4, 2]] * SIZE
