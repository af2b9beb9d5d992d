"""DeAR: whatever touches a parameter that is on its way waits for it, and sees the update."""

import pytest
import torch
from dear_net import (
    OPTIMIZERS,
    Net,
    alive,
    assert_close,
    batch,
    drop_optimizers,  # noqa: F401  for every test
    mine,
    on_the_way,
    pair,
    steps,
    wrap,
)
from torch.nn.utils import parametrize

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.long]


TOUCHES = {
    "the module": lambda m, x: m(x),
    "one layer": lambda m, x: m.layers[2](x),
    "functional_call": lambda m, x: torch.func.functional_call(
        m, {k: v * 1 for k, v in m.named_parameters()}, (x,)
    ),
    "func.grad": lambda m, x: torch.func.grad(
        lambda p: torch.func.functional_call(m.layers[2], p, (x,)).sum()
    )(dict(m.layers[2].named_parameters()))["weight"],
    "an average": lambda m, x: torch.stack([p.detach().norm() for p in m.parameters()]),
    "an index": lambda m, x: m.layers[0].weight[1, 2],
    "data": lambda m, x: m.layers[0].weight.data.clone(),
    "a list": lambda m, x: torch.stack(torch._foreach_norm(list(m.parameters()))),
    "numpy": lambda m, x: torch.from_numpy(m.layers[0].weight.detach().numpy()),
    "a scalar": lambda m, x: torch.tensor(m.layers[0].bias[0].item()),
    "vector": lambda m, x: torch.nn.utils.parameters_to_vector(m.parameters()),
    "repr": lambda m, x: [f"{v:.3f}" for v in m.layers[0].bias.tolist()],
    "autograd.grad": lambda m, x: torch.autograd.grad(m.layers[0](x).sum(), m.layers[0].weight)[0],
}


@pytest.mark.few(3)
@pytest.mark.parametrize("touch", TOUCHES)
def test_whatever_touches_a_parameter_after_step_waits_for_it(comm, touch):
    model, _, oracle, _ = pair(comm)
    assert on_the_way(model)
    x = batch(1, 77)
    found, right = TOUCHES[touch](model, x), TOUCHES[touch](oracle, x)
    if touch == "repr":
        assert found == right
    else:
        torch.testing.assert_close(found, right, rtol=1e-9, atol=1e-12)


def test_an_optimizer_that_is_dropped_leaves_a_complete_model(comm):
    model, opt, oracle, _ = pair(comm)
    before = on_the_way(model)
    alive.clear()
    del opt
    assert before > on_the_way(model) == 0
    assert_close(model, oracle)


def test_shapes_are_answered_without_waiting(comm):
    model = pair(comm)[0]
    before = on_the_way(model)
    for p in model.parameters():
        assert (p.shape, p.dtype, p.device.type, p.requires_grad) == (
            p.size(),
            torch.float64,
            "cpu",
            True,
        )
        assert isinstance(p, torch.nn.Parameter) and p.numel() and p.is_leaf
    assert on_the_way(model) == before > 0


def test_a_moving_average_after_each_step_is_that_of_one_process(comm):
    from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

    def train(model, opt, part):
        average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
        for step in range(6):
            opt.zero_grad()
            model(part(batch(comm.size, step))).square().mean().backward()
            opt.step()
            average.update_parameters(model)
        return average

    model, oracle = Net(), Net()
    assert_close(
        train(model, wrap(comm, model), lambda x: mine(comm, x)),
        train(oracle, torch.optim.AdamW(oracle.parameters(), lr=0.01), lambda x: x),
    )


@pytest.mark.few(2)
@pytest.mark.parametrize(
    "build",
    [
        lambda: torch.nn.TransformerEncoderLayer(6, 2, 12, dropout=0.0, batch_first=True),
        lambda: torch.nn.LSTM(6, 6, num_layers=2, batch_first=True, bidirectional=True),
        lambda: torch.nn.GRU(6, 6, batch_first=True),
    ],
    ids=["transformer", "lstm", "gru"],
)
def test_modules_that_hand_their_parameters_to_c_give_one_process(comm, build):
    class Wrapped(torch.nn.Module):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.inner = build().double()

        def forward(self, x):
            y = self.inner(x.unsqueeze(1).repeat(1, 3, 1))
            return y[0] if isinstance(y, tuple) else y

    # not AdamW: the gradient of a key's bias is rounding only, and it would step by its sign
    model, _, oracle, _ = pair(comm, OPTIMIZERS["sgd"], build=Wrapped)
    x = batch(1, 5)
    with torch.no_grad():  # the transformer's fast path
        torch.testing.assert_close(model.eval()(x), oracle.eval()(x), rtol=1e-9, atol=1e-12)
    assert_close(model, oracle)


def test_multihead_attention_reads_its_projection_directly(comm):
    class Attention(torch.nn.Module):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.attention = torch.nn.MultiheadAttention(6, 3, batch_first=True).double()

        def forward(self, x):
            x = x.unsqueeze(0)
            return self.attention(x, x, x, need_weights=False)[0].squeeze(0)

    model, oracle = Attention(), Attention()
    opt = wrap(comm, model, OPTIMIZERS["sgd"])
    steps(model, opt, lambda step: batch(1, step))
    steps(oracle, OPTIMIZERS["sgd"](oracle.parameters()), lambda step: batch(1, step))
    assert_close(model, oracle)


def test_a_parametrized_weight_gives_one_process(comm):
    def build():
        torch.manual_seed(0)
        layer = torch.nn.Linear(6, 6).double()
        return torch.nn.Sequential(
            torch.nn.utils.parametrizations.weight_norm(layer), torch.nn.Linear(6, 6).double()
        )

    model, _, oracle, _ = pair(comm, build=build)
    assert parametrize.is_parametrized(model[0])
    assert_close(model, oracle)


def test_buckets_are_awaited_where_they_are_used_and_not_before(comm):
    model = pair(comm, bucket_bytes=1)[0]
    seen = []
    for layer in model.layers:
        layer.register_forward_hook(lambda *_: seen.append(on_the_way(model)))
    model(batch(1, 0))
    assert seen == sorted(seen, reverse=True) and seen[0] > seen[-1]
