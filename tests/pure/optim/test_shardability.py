"""An optimizer is updated in parts if it may be, as a whole if not; always as in one process."""

import copy
import warnings

import pytest
import torch
from deferred import MODES, SIZE, adamw, batch, check, on_the_way, trained, usual
from optimizer_kinds import (
    AS_A_WHOLE,
    IN_PARTS,
    Averaging,
    CountsInGroup,
    NestedState,
    NormOfMatrices,
    Plain,
)

from mpitrain.optim.deferred.shardability import (
    Example,
    NotShardable,
    make_example,
    run_trial,
    static_objection,
)

pytestmark = pytest.mark.long


class Shapes(torch.nn.Module):
    """A matrix larger than what is cut, vectors, and a number."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second = torch.nn.Linear(6, 30), torch.nn.Linear(30, 6)
        self.scale = torch.nn.Parameter(torch.tensor(0.7))
        self.double()

    def forward(self, x):
        return self.second(self.first(x).tanh()) * self.scale.exp()


@pytest.mark.few(7)
@pytest.mark.filterwarnings("ignore:.*schedule=")
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("make", [*IN_PARTS, NestedState, *AS_A_WHOLE])
def test_every_kind_of_optimizer_gives_one_process(mode, make):
    check(mode, usual, make=make, build=Shapes)


@pytest.mark.few(7)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("make", [*IN_PARTS, torch.optim.AdamW, torch.optim.SGD])
def test_an_optimizer_that_may_be_updated_in_parts_is(mode, make):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert all(
            trained(
                mode, usual, make=make, build=Shapes, finish=lambda model, opt: on_the_way(model)
            )
        )


@pytest.mark.parametrize("make", AS_A_WHOLE)
def test_any_other_is_updated_as_a_whole_and_named_once(make):
    def finish(model, opt):
        return on_the_way(model), opt.sharded, opt.layout["schedule"]

    with pytest.warns(UserWarning) as caught:
        assert (
            trained("dear", usual, make=make, build=Shapes, finish=finish)
            == [(0, False, "wait_free")] * SIZE
        )
    told = [str(one.message) for one in caught if "schedule=" in str(one.message)]
    assert len(told) == 1 and told[0].startswith(f"{make.__name__} ")


@pytest.mark.parametrize("mode", MODES)
def test_a_counter_of_the_first_step_is_in_the_group_when_step_returns(mode):
    def one_step(model, opt, step, x):
        usual(model, opt, step, x)
        assert opt.param_groups[0]["step"] == step + 1

    check(mode, one_step, make=CountsInGroup)


@pytest.mark.filterwarnings("ignore:.*schedule=")
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("through", ["own", "wrapped"])
def test_methods_of_the_wrapped_optimizer_do_what_they_do_in_one_process(mode, through):
    def one_step(model, opt, step, x):
        usual(model, opt, step, x)
        called = opt if through == "own" else getattr(opt, "inner", opt)
        called.eval()
        vars(model).setdefault("seen", []).append(model(x[:1]).detach())
        called.train()

    check(mode, one_step, make=Averaging, build=Shapes)


@pytest.mark.parametrize("make", [adamw, NormOfMatrices])
def test_a_rank_without_any_piece_takes_part(make):
    """One small layer for five ranks, which all have the batch of the one process."""

    def build():
        torch.manual_seed(0)
        return torch.nn.Linear(6, 2).double()

    def one_step(model, opt, step, x):
        usual(model, opt, step, batch(step))
        if step == 3:
            state = copy.deepcopy(getattr(opt, "full_state_dict", opt.state_dict)())
            opt.load_state_dict(state)

    check("dear", one_step, make=make, build=build, size=5)


class Clipping(Plain):
    """Clips by the norm over all gradients: from a step on, or where `max_norm` is given."""

    warm_up = 10**9

    def __init__(self, params):
        super().__init__(params)
        self.param_groups[0]["max_norm"] = 0

    def _begin(self, group):
        group["step"], group["factor"] = group.get("step", 0) + 1, 1.0
        if group["max_norm"] or group["step"] > self.warm_up:
            grads = [p.grad.norm() for p in group["params"] if p.grad is not None]
            group["factor"] = 1 / (1 + torch.stack(grads).norm().item()) if grads else 1.0

    def _one(self, p, grad, group):
        p.sub_(group["lr"] * group["factor"] * grad)


class ClippingLate(Clipping):
    warm_up = 40


@pytest.mark.parametrize("mode", MODES)
def test_what_an_optimizer_does_many_steps_later_shows_before_the_first(mode):
    with pytest.warns(
        UserWarning,
        match="ClippingLate .* schedule='[a-z]*' falls back to "
        "'wait_free', which updates all parameters",
    ):
        trained(mode, usual, make=ClippingLate, build=Shapes)


@pytest.mark.parametrize("mode", MODES)
def test_a_clipping_that_is_switched_on_later_is_that_of_one_process(mode):
    def one_step(model, opt, step, x):
        opt.param_groups[0]["max_norm"] = int(step >= 4)
        usual(model, opt, step, x)

    with pytest.warns(UserWarning, match="Clipping .* from step 5 on"):
        check(mode, one_step, make=Clipping, build=Shapes)


def test_a_trial_leaves_the_optimizer_and_the_random_numbers_alone():
    param = torch.nn.Parameter(torch.ones(100))
    param.grad = torch.ones(100)
    opt = torch.optim.AdamW([param])
    opt.step()
    before = str((opt.state_dict(), param)), torch.get_rng_state()
    run_trial(opt, [Example(param.detach(), 0, opt.state[param])] * 2, 5)
    assert before[0] == str((opt.state_dict(), param))
    assert torch.equal(before[1], torch.get_rng_state())


def test_of_a_huge_parameter_some_rows_are_tried_with_their_state():
    param = torch.nn.Parameter(torch.zeros(3000, 1000))
    param.grad = torch.ones_like(param)
    opt = torch.optim.Adafactor([param])
    opt.step()
    tried = make_example(param, 0, opt.state[param])
    assert tried.value.shape == (65, 1000)
    assert tried.state["row_var"].shape == (65, 1) and tried.state["col_var"].shape == (1, 1000)
    assert not run_trial(opt, [tried], 2).elementwise


def test_random_numbers_in_a_step_are_no_update_in_parts():
    class Noisy(Plain):
        def _one(self, p, grad, group):
            p.add_(torch.randn_like(p))

    param = torch.nn.Parameter(torch.ones(100))
    with pytest.raises(NotShardable, match="random numbers"):
        run_trial(Noisy([param]), [Example(param.detach(), 0, {})], 5)


def test_options_that_hold_parameters_and_an_own_state_dict_prevent_parts():
    param = torch.nn.Parameter(torch.ones(9))
    for option, refused in ({"a": 1}, False), ({"a": param}, True), (lambda: param, True):
        objection = static_objection(Plain([{"params": [param], "option": option}]))
        assert ("in 'option' of param group 0" in str(objection)) == refused
    saving = type("Saving", (Plain,), {"state_dict": lambda self: {}})
    assert static_objection(saving([param])) == "overrides state_dict()"


def test_a_method_without_arguments_may_switch_modes_and_a_helper_does_not():
    params = [torch.nn.Parameter(torch.ones(9))]
    helped = type("Helped", (Plain,), {"validate": lambda self, betas: None})
    switching = type("Switching", (Plain,), {"train": lambda self, mode=True: None})
    assert static_objection(helped(params)) is None
    assert "(train)" in static_objection(switching(params))


class DecaysMatrices(Plain):
    """Works by element, but not on a flat piece. At a warm-up rate the difference is tiny."""

    def _one(self, p, grad, group):
        p.sub_(grad.add(p, alpha=1e-9 if p.dim() > 1 else 0), alpha=group["lr"])


@pytest.mark.parametrize("options", [{}, {"foreach": True}, {"fused": True}], ids=str)
def test_the_kernels_of_torch_are_split_by_element(options):
    params = [torch.nn.Parameter(torch.ones(shape)) for shape in [(10, 10), (65,), (1,), ()]]
    examples = [Example(param.detach(), 0, {}) for param in params]
    assert run_trial(torch.optim.AdamW(params, **options), examples, 3).elementwise


def test_an_optimizer_that_looks_at_shapes_gets_whole_tensors():
    param = torch.nn.Parameter(torch.ones(10, 10))
    examples = [Example(param.detach(), 0, {})]
    assert run_trial(Plain([param]), examples, 3).elementwise
    assert not run_trial(DecaysMatrices([param]), examples, 3).elementwise


def test_a_temporary_at_a_freed_address_does_not_mix_parameters():
    class Temporaries(Plain):
        def _one(self, p, grad, group):
            for _ in range(10):
                torch._foreach_sub_([p], torch._foreach_mul([grad], group["lr"]))

    params = [torch.nn.Parameter(torch.ones(100)) for _ in range(4)]
    examples = [Example(param.detach(), 0, {}) for param in params]
    assert run_trial(Temporaries(params), examples, 5).elementwise


class NormOnRequest(Plain):
    def _one(self, p, grad, group):
        p.sub_(group["lr"] * grad / (grad.norm() if group.get("adapt") and p.dim() > 1 else 1))


def test_a_norm_that_is_switched_on_later_is_found_in_huge_matrices(monkeypatch):
    def one_step(model, opt, step, x):
        opt.param_groups[0]["adapt"] = step >= 2
        usual(model, opt, step, x)

    monkeypatch.setattr("mpitrain.optim.deferred.lasting.MAX_NUMEL", 100)
    with pytest.warns(UserWarning, match="NormOnRequest .* from step 3 on"):
        check("dear", one_step, make=NormOnRequest, build=Shapes, bucket_bytes=1 << 20)


class NormIfMarked(Plain):
    def _one(self, p, grad, group):
        p.sub_(group["lr"] * grad / (grad.norm() if getattr(p, "adapt", False) else 1))


class Factored(Plain):
    """Keeps a vector for the rows and one for the columns, as Adafactor of Transformers does."""

    def _one(self, p, grad, group):
        if p.dim() > 1:
            rows = self.state[p].setdefault("rows", p.new_ones(p.shape[0]))
            columns = self.state[p].setdefault("columns", p.new_ones(p.shape[1]))
            grad = grad / rows.add_(grad.abs().mean(1)).outer(columns.add_(grad.abs().mean(0)))
        p.sub_(group["lr"] * grad)


@pytest.mark.filterwarnings("error:.*falls back")
@pytest.mark.parametrize("mode", ["dear", pytest.param("priority", marks=pytest.mark.rare)])
def test_a_huge_square_matrix_with_factored_state_is_updated_in_parts(monkeypatch, mode):
    def warm_up(model, opt, step, x):
        opt.param_groups[0]["lr"] = 0.01 * step
        usual(model, opt, step, x)

    def build():
        torch.manual_seed(0)
        return torch.nn.Linear(6, 6).double()

    for module in ("lasting", "shardability"):
        monkeypatch.setattr(f"mpitrain.optim.deferred.{module}.MAX_NUMEL", 20)
    check(mode, warm_up, make=Factored, build=build)


def test_an_optimizer_sees_the_attributes_of_sharded_parameters():
    def build():
        model = Shapes()
        model.first.weight.adapt = True
        return model

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        check("dear", usual, make=NormIfMarked, build=build)


def test_an_optimizer_that_goes_by_names_is_not_updated_in_parts():
    class SkipsBiases(Plain):
        def _one(self, p, grad, group):
            names = dict(zip(group["params"], group["param_names"], strict=False))
            p.sub_(group["lr"] * grad * (names[p] != "bias"))

    named = [(name, torch.nn.Parameter(torch.ones(100))) for name in ("a", "b", "bias")]
    examples = [Example(param.detach(), 0, {}) for _, param in named[1:]]
    assert run_trial(Plain(named), examples, 3, ahead=True).elementwise
    with pytest.raises(NotShardable, match="reads the param_names"):
        run_trial(SkipsBiases(named), examples, 3)
