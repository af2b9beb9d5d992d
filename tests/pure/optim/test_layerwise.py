"""LARS and LAMB in one process: against formulas, torch and the package pytorch_optimizer."""

import copy
import pickle

import numpy as np
import pytest
import torch
from torch.nn import Parameter

import mpitrain as mt
from mpitrain.errors import UsageError
from mpitrain.optim import layerwise
from mpitrain.utils.torch_compat import TorchDispatchMode

SHAPES = [(5, 7), (7,), (2, 3, 4), (), (3, 3)]
STEPS = 6
BOTH = pytest.mark.parametrize("cls", [mt.LARS, mt.LAMB])


def draw(seed, dtype=torch.float64):
    generator = np.random.default_rng(seed)
    return [torch.tensor(generator.normal(size=shape)).to(dtype) for shape in SHAPES]


def parameters(dtype=torch.float64):
    return [Parameter(value) for value in draw(100, dtype)]


def train(optimizer, steps=range(STEPS), scale=1.0):
    """Step with drawn gradients, and return the parameters."""
    params = [param for group in optimizer.param_groups for param in group["params"]]
    for step in steps:
        for param, grad in zip(params, draw(step), strict=True):
            param.grad = (scale * grad).to(param.dtype)
        optimizer.step()
    return [param.detach() for param in params]


def assert_close(found, expected):
    torch.testing.assert_close(found, [torch.as_tensor(x) for x in expected], rtol=0, atol=1e-12)


def test_lars_has_the_ratio_of_the_hand_example():
    """The norms are 5 and 2, so the ratio is 0.001 * 5 / (2 + 0.5 * 5) = 1 / 900."""
    weight = Parameter(torch.tensor([[3.0, 4.0]], dtype=torch.float64))
    weight.grad = torch.tensor([[0.0, 2.0]], dtype=torch.float64)
    mt.LARS([weight], lr=1.0, weight_decay=0.5, trust_coefficient=0.001).step()
    assert weight[0].tolist() == pytest.approx([3 - 1.5 / 900, 4 - 4 / 900], rel=1e-15)


def test_lamb_moves_a_tensor_by_the_rate_times_its_norm():
    """The first update of Adam is the sign (1, -1, 1, -1), of norm 2. The weights' norm is 5."""
    weight = Parameter(torch.tensor([[1.0, 2.0, 2.0, 4.0]], dtype=torch.float64))
    weight.grad = torch.tensor([[3.0, -1.0, 7.0, -0.5]], dtype=torch.float64)
    mt.LAMB([weight], lr=0.1, eps=1e-30, weight_decay=0.0).step()
    assert weight[0].tolist() == pytest.approx([0.75, 2.25, 1.75, 4.25], rel=1e-15)


def numpy_lars(w, grads, adapt, decay, momentum, nesterov):
    buffer = 0.0
    for g in grads:
        ratio = 0.02 * np.linalg.norm(w) / (np.linalg.norm(g) + decay * np.linalg.norm(w))
        update = (ratio if adapt else 1.0) * (g + decay * w)
        buffer = momentum * buffer + update
        w = w - 0.3 * (update + momentum * buffer if nesterov else buffer)
    return np.asarray(w)


def numpy_lamb(w, grads, adapt, decay):
    m = v = 0.0
    for t, g in enumerate(grads, 1):
        m, v = 0.8 * m + 0.2 * g, 0.95 * v + 0.05 * g * g
        update = m / (1 - 0.8**t) / (np.sqrt(v / (1 - 0.95**t)) + 0.01) + decay * w
        w = w - 0.3 * (np.linalg.norm(w) / np.linalg.norm(update) if adapt else 1.0) * update
    return np.asarray(w)


@pytest.mark.parametrize("exclude_1d", [True, False])
@pytest.mark.parametrize(
    "cls, formula, fixed, options",
    [
        (mt.LAMB, numpy_lamb, {"betas": (0.8, 0.95), "eps": 0.01}, {}),
        (mt.LARS, numpy_lars, {"trust_coefficient": 0.02}, {"momentum": 0.0, "nesterov": False}),
        (mt.LARS, numpy_lars, {"trust_coefficient": 0.02}, {"momentum": 0.9, "nesterov": False}),
        (mt.LARS, numpy_lars, {"trust_coefficient": 0.02}, {"momentum": 0.9, "nesterov": True}),
    ],
)
def test_steps_follow_the_formula(monkeypatch, cls, formula, fixed, options, exclude_1d):
    """Each parameter lacks a gradient in one step, so that their step counters differ."""
    monkeypatch.setattr(layerwise, "CPU_BATCH", 34)  # one larger tensor, and batches of several
    params = parameters()
    optimizer = cls(params, 0.3, weight_decay=0.1, exclude_1d=exclude_1d, **fixed, **options)
    for step in range(STEPS):
        for index, (param, grad) in enumerate(zip(params, draw(step), strict=True)):
            param.grad = None if index == step else grad
        optimizer.step()
    expected = []
    for index, start in enumerate(draw(100)):
        grads = [draw(step)[index].numpy() for step in range(STEPS) if step != index]
        adapt = start.dim() > 1 or not exclude_1d
        expected.append(formula(start.numpy(), grads, adapt, 0.1 * adapt, **options))
    assert_close([param.detach() for param in params], expected)
    assert_close([param.grad for param in params], draw(STEPS - 1))


@pytest.mark.long
@pytest.mark.parametrize("nesterov", [False, True])
def test_lars_equals_that_of_pytorch_optimizer(nesterov):
    from pytorch_optimizer import LARS

    options = {"lr": 0.5, "weight_decay": 0.1, "trust_coefficient": 0.02, "nesterov": nesterov}
    assert_close(train(mt.LARS(parameters(), **options)), train(LARS(parameters(), **options)))


@pytest.mark.long
def test_lamb_equals_that_of_pytorch_optimizer():
    """Theirs has no bias correction. The ratio cancels that factor, except in the weight decay."""
    from pytorch_optimizer import Lamb

    options = {"lr": 0.05, "betas": (0.8, 0.95), "eps": 1e-20}
    theirs = Lamb(parameters(), weight_decouple=False, adam_debias=True, **options)
    for t in range(1, STEPS + 1):
        theirs.param_groups[0]["weight_decay"] = 0.1 * (1 - 0.8**t) / (1 - 0.95**t) ** 0.5
        expected = train(theirs, [t - 1])
    ours = mt.LAMB(parameters(), weight_decay=0.1, exclude_1d=False, **options)
    assert_close(train(ours), expected)


@pytest.mark.parametrize(
    "cls, plain, options",
    [(mt.LARS, torch.optim.SGD, {"momentum": 0.9}), (mt.LAMB, torch.optim.AdamW, {"eps": 1e-6})],
)
def test_groups_without_adaptation_follow_torch_under_a_scheduler(cls, plain, options):
    def run(cls, **more):
        params = parameters()
        groups = [{"params": params[:2], "weight_decay": 0.3}, {"params": params[2:]}]
        groups = [group | more for group in groups]
        optimizer = cls(groups, lr=torch.tensor(0.1).double(), weight_decay=0.0, **options)
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, [0.1, 0.2], total_steps=10)
        for step in range(STEPS):
            train(optimizer, [step])
            scheduler.step()
        return [param.detach() for param in params]

    assert_close(run(cls, adapt=False, exclude_1d=False), run(plain))


@pytest.mark.parametrize("cls, moved", [(mt.LARS, -0.5 * 2), (mt.LAMB, -0.5 * 2 / (2 + 1e-6))])
def test_a_zero_norm_gives_the_ratio_one(cls, moved):
    shapes, weights, grads = [(2, 2)] * 3 + [(0, 2)], [0.0, 3.0, 0.0, 0.0], [2.0, 0.0, 0.0, 0.0]
    params = [Parameter(torch.full(*pair)) for pair in zip(shapes, weights, strict=True)]
    for param, grad in zip(params, grads, strict=True):
        param.grad = torch.full_like(param, grad)
    cls(params, lr=0.5, weight_decay=0.0).step()
    found = torch.cat([param.detach().flatten() for param in params])
    assert found.tolist() == pytest.approx([moved] * 4 + [3.0] * 4 + [0.0] * 4)


@pytest.mark.parametrize("cls, step", [(mt.LARS, 0.5 * 1e-3), (mt.LAMB, 0.5)])
def test_min_rms_bounds_the_scale_of_a_step_from_below(cls, step):
    params = [Parameter(torch.full((2, 3), value, dtype=torch.float64)) for value in (0, 0.1, 3)]
    for param in params:
        param.grad = torch.full_like(param, 7.0)
    cls(params, lr=0.5, weight_decay=0.0, min_rms=0.2).step()
    expected = [0 - 0.2 * step, 0.1 - 0.2 * step, 3 - 3 * step]
    assert [param.mean().item() for param in params] == pytest.approx(expected, rel=1e-12)


@BOTH
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
@pytest.mark.parametrize("scale", [1e-4, 1.5e4])
def test_a_16_bit_step_is_the_float32_step_rounded_once(cls, dtype, scale):
    """In float16 the squares of the small gradients are 0, and the norms of the large ones inf."""
    narrow = parameters(dtype)
    wide = [Parameter(param.detach().float()) for param in narrow]
    optimizers = [cls(params, lr=0.1, exclude_1d=False) for params in (narrow, wide)]
    for step in range(3):
        train(optimizers[0], [step], scale)
        for param, source in zip(wide, narrow, strict=True):
            param.grad = source.grad.float()
        optimizers[1].step()
        for param, found in zip(wide, narrow, strict=True):
            param.data = param.data.to(dtype).float()
            assert found.isfinite().all() and torch.equal(found.float(), param)


@BOTH
@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_a_loaded_or_pickled_optimizer_continues_bit_for_bit(cls, dtype):
    first = cls(parameters(dtype), lr=0.1, weight_decay=0.1)
    loaded = cls([Parameter(value.clone()) for value in train(first, range(3), 1e-3)])
    loaded.load_state_dict(copy.deepcopy(first.state_dict()))
    others = [loaded, pickle.loads(pickle.dumps(first))]
    expected = train(first, range(3, 6), 1e-3), first.state_dict()["state"]
    for other in others:
        found = train(other, range(3, 6), 1e-3), other.state_dict()["state"]
        torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    "cls, plain, options",
    [(mt.LARS, torch.optim.SGD, {"momentum": 0.9}), (mt.LAMB, torch.optim.AdamW, {})],
)
def test_the_state_of_the_plain_optimizer_loads(cls, plain, options):
    first = plain(parameters(), lr=0.1, **options)
    params = [Parameter(value.clone()) for value in train(first, range(3))]
    second = cls(params, adapt=False, exclude_1d=False)
    second.load_state_dict(copy.deepcopy(first.state_dict()))
    assert_close(train(second, range(3, 6)), train(first, range(3, 6)))


@BOTH
def test_a_closure_supplies_the_gradients_and_the_loss(cls):
    weight, twin = Parameter(torch.ones(2, 2)), Parameter(torch.ones(2, 2))

    def closure():
        (loss := weight.square().sum()).backward()
        return loss

    with torch.no_grad():
        assert cls([weight]).step(closure) == 4
    twin.grad = torch.full((2, 2), 2.0)
    assert cls([twin]).step() is None
    assert torch.equal(weight, twin) and (weight < 1).all()


@BOTH
def test_a_step_reads_no_value_of_the_device_and_batches_its_operators(cls):
    """Tensors on the meta device have no values, so reading one raises."""

    class Counter(TorchDispatchMode):
        count = 0

        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            self.count += "_foreach_" in str(func)
            return func(*args, **(kwargs or {}))

    def count(tensors):
        params = [Parameter(torch.empty(300, 300, device="meta")) for _ in range(tensors)]
        for param in params:
            param.grad = torch.empty_like(param)
        with Counter() as counter:
            cls(params, weight_decay=0.1, min_rms=0.1).step()
        return counter.count

    assert count(1) == count(3) > 0


@BOTH
@pytest.mark.parametrize(
    "value, convert, message",
    [(1.0, torch.Tensor.to_sparse, "sparse=False"), (1j, torch.clone, "complex64 gradient")],
)
def test_an_unsupported_gradient_is_refused_before_anything_changes(cls, value, convert, message):
    good, bad = Parameter(torch.ones(2, 2)), Parameter(torch.full((3, 2), value))
    good.grad, bad.grad = torch.ones(2, 2), convert(bad.detach())
    optimizer = cls([{"params": [good]}, {"params": [bad]}])
    with pytest.raises(UsageError, match=message):
        optimizer.step()
    assert (good == 1).all() and not optimizer.state


@pytest.mark.parametrize(
    "cls, name, value",
    [
        (mt.LARS, "lr", -1),
        (mt.LARS, "lr", "1e-3"),
        (mt.LARS, "momentum", 1.0),
        (mt.LARS, "trust_coefficient", 0),
        (mt.LARS, "nesterov", "no"),
        (mt.LARS, "adapt", None),
        (mt.LAMB, "lr", float("nan")),
        (mt.LAMB, "weight_decay", float("inf")),
        (mt.LAMB, "betas", 0.9),
        (mt.LAMB, "betas", (0.9, 1.0)),
        (mt.LAMB, "eps", 0.0),
        (mt.LAMB, "min_rms", -0.1),
        (mt.LAMB, "exclude_1d", ["bias"]),
    ],
)
def test_a_bad_option_is_named_as_an_argument_and_in_a_group(cls, name, value):
    first, second, *_ = parameters()
    optimizer = cls([first])
    with pytest.raises(UsageError) as argument:
        cls([first], **{name: value})
    with pytest.raises(UsageError) as group:
        optimizer.add_param_group({"params": [second], name: value})
    assert str(argument.value) == str(group.value) and len(optimizer.param_groups) == 1
    assert str(group.value).startswith(f"{cls.__name__}({name}={value!r}): give ")
