"""Updates beyond step(), where nothing arrives before it is waited for and early reads see NaN.

What becomes of the gradients meanwhile: see test_updates_gradients.
"""

import copy

import pytest
import torch
from deferred import BATCH, MODES, SIZE, STEPS, Net, adamw, batch, check, on_the_way, trained, usual

from mpitrain.comm.threaded import run
from mpitrain.optim.optimizer import DistributedOptimizer

pytestmark = pytest.mark.long


@pytest.mark.few(7)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(
    "make",
    [
        adamw,
        lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9),
        lambda p: torch.optim.Adafactor(p, lr=0.01),
    ],
)
@pytest.mark.parametrize("bucket_bytes", [1, 400, 10**6])
def test_training_gives_one_process(mode, make, bucket_bytes):
    check(mode, usual, make=make, bucket_bytes=bucket_bytes)


@pytest.mark.parametrize("mode", MODES)
def test_step_returns_while_parameters_are_on_their_way(mode):
    def finish(model, opt):
        return on_the_way(model), len(list(model.parameters()))

    for waiting, count in trained(mode, usual, finish=finish):
        assert waiting == count


READS = {
    "forward": lambda m, x: m(x),
    "no_grad": lambda m, x: torch.no_grad()(m)(x),
    "inference": lambda m, x: torch.inference_mode()(m)(x).clone(),
    "layer": lambda m, x: m.layers[2](x),
    "state_dict": lambda m, x: torch.cat([v.flatten() for v in m.state_dict().values()]),
    "deepcopy": lambda m, x: copy.deepcopy(m)(x),
    "data": lambda m, x: m.layers[0].weight.data.clone(),
    "index": lambda m, x: m.layers[0].weight[1, 2],
    "foreach": lambda m, x: torch.stack(torch._foreach_norm(list(m.parameters()))),
    "functional_call": lambda m, x: torch.func.functional_call(
        m, {k: v * 1 for k, v in m.named_parameters()}, (x,)
    ),
    "func.grad": lambda m, x: torch.func.grad(
        lambda p: torch.func.functional_call(m.layers[2], p, (x,)).sum()
    )(dict(m.layers[2].named_parameters()))["weight"],
    "vmap": lambda m, x: torch.func.vmap(m)(x.unsqueeze(1)),
}


@pytest.mark.few(8)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("read", READS)
def test_every_read_after_step_sees_the_update(mode, read):
    def finish(model, opt):
        x = batch(77)
        first = READS[read](model, x)
        return [first.detach(), *(p.detach() * 1 for p in model.parameters())]

    check(mode, usual, finish=finish)


def cached_reads(mode, debug):
    """Read views of parameters that were taken before the last step; return what all ranks saw."""
    models = [Net() for _ in range(SIZE)]
    alive = []

    def program(comm):
        comm.debug = debug
        model = models[comm.rank]
        opt = DistributedOptimizer(
            adamw(model.parameters()), model, comm, **MODES[mode], bucket_bytes=1
        )
        alive.append(opt)
        for step in range(3):
            opt.synchronize()
            cached = [p.detach() for p in model.parameters()]
            usual(model, opt, step, batch(step)[comm.rank * BATCH : (comm.rank + 1) * BATCH])
        found = [value.clone() for value in cached]
        opt.synchronize()
        return found, [p.detach() for p in model.parameters()]

    return [
        torch.equal(a, b)
        for ranks in run(SIZE, program, lazy=True)
        for a, b in zip(*ranks, strict=True)
    ]


@pytest.mark.few(3)
@pytest.mark.parametrize("mode", MODES)
def test_debug_mode_lets_an_operator_on_shared_memory_wait_and_names_it(mode):
    with pytest.warns(UserWarning) as caught:
        assert all(cached_reads(mode, debug=True))
    told = [str(warning.message) for warning in caught]
    for number in range(4):
        assert any(
            text.startswith(f"aten.clone.default touched parameter 'layers.{number}.")
            for text in told
        )
    assert not all(cached_reads(mode, debug=False))  # so there is something to find


@pytest.mark.few(3)
@pytest.mark.parametrize("mode", MODES)
def test_debug_mode_names_the_function_that_reads_a_weight_directly(mode):
    def program(comm):
        comm.debug = True
        model = models[comm.rank]
        opt = DistributedOptimizer(
            adamw(model.parameters()), model, comm, **MODES[mode], bucket_bytes=1
        )
        alive.append(opt)
        for step in range(3):
            usual(model, opt, step, batch(step)[comm.rank * BATCH : (comm.rank + 1) * BATCH])
        return model.layers[2].weight.norm().item()

    models, alive = [Net() for _ in range(SIZE)], []
    with pytest.warns(UserWarning) as caught:
        run(SIZE, program, lazy=True)
    told = {str(warning.message).partition(", whose")[0] for warning in caught}
    # in the forward each layer waits for its own; the tied weight is read after that
    assert told == {"torch.Tensor.norm touched parameter 'layers.2.weight'"}


@pytest.mark.parametrize("mode", MODES)
def test_a_moving_average_after_each_step(mode):
    def one_step(model, opt, step, x):
        usual(model, opt, step, x)
        mean = vars(model).setdefault("mean", [torch.zeros_like(p) for p in model.parameters()])
        for m, p in zip(mean, model.parameters(), strict=True):
            m.mul_(0.9).add_(p.detach(), alpha=0.1)

    check(mode, one_step, finish=lambda model, opt: model.mean)


@pytest.mark.parametrize("mode", MODES)
def test_an_update_uses_the_options_as_they_were_at_step(mode):
    def one_step(model, opt, step, x):
        usual(model, opt, step, x)
        opt.param_groups[0]["lr"] = 0.1 / (step + 1)
        opt.param_groups[0]["weight_decay"] = 0.01 * step

    check(mode, one_step)


class Counting(torch.optim.Optimizer):
    """Counts its steps in its group and divides by the count."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.1, "count": 0})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            group["count"] += 1
            for p in group["params"]:
                if p.grad is not None:
                    p.sub_(group["lr"] / group["count"] * p.grad)


@pytest.mark.few(3)
@pytest.mark.parametrize("mode", MODES)
def test_a_counter_in_the_group_counts_steps_not_buckets(mode):
    check(mode, usual, make=Counting)

    def finish(model, opt):
        opt.synchronize()
        return opt.param_groups[0]["count"]

    assert trained(mode, usual, make=Counting, finish=finish) == [STEPS] * SIZE


@pytest.mark.parametrize("mode", MODES)
def test_step_hooks_run_once_a_step(mode):
    calls = []

    def make(params):
        opt = adamw(params)
        opt.register_step_pre_hook(lambda *_: calls.append("pre"))
        opt.register_step_post_hook(lambda *_: calls.append("post"))
        return opt

    trained(mode, usual, make=make)
    assert calls.count("pre") == calls.count("post") == SIZE * STEPS


@pytest.mark.parametrize("mode", MODES)
def test_a_layer_unfrozen_later_keeps_the_state_of_the_others(mode):
    def one_step(model, opt, step, x):
        model.layers[2].requires_grad_(step >= 3)
        usual(model, opt, step, x)

    def build():
        net = Net()
        net.layers[2].requires_grad_(False)
        return net

    check(mode, one_step, build=build)


@pytest.mark.parametrize("mode", MODES)
def test_the_full_state_is_that_of_one_process_after_step(mode):
    def finish(model, opt):
        state = getattr(opt, "full_state_dict", opt.state_dict)()["state"]
        return [state[i][key] for i in sorted(state) for key in ("step", "exp_avg", "exp_avg_sq")]

    check(mode, usual, finish=finish)


@pytest.mark.parametrize("mode", MODES)
def test_loading_a_state_dict_between_steps(mode):
    def one_step(model, opt, step, x):
        if step == 2:
            state = getattr(opt, "full_state_dict", opt.state_dict)()
            model.saved = copy.deepcopy((state, model.state_dict()))
        if step == 4:
            opt.load_state_dict(model.saved[0])
            model.load_state_dict(model.saved[1])
        usual(model, opt, step, x)

    check(mode, one_step)
