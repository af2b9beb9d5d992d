"""Models that hold their tensors in unusual ways: all is saved, and all comes back."""

import pytest
import torch
from checkpoint_ranks import together

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.contents import names
from mpitrain.runtime.preemption import outcome


class Strided(torch.nn.Module):
    """Buffers that are views with strides, as rotary positions are."""

    def __init__(self, value):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.full((4, 4), value))
        self.register_buffer(
            "positions", torch.polar(torch.ones(6), torch.arange(6.0) * value).real
        )
        self.register_buffer("diagonal", torch.full((5, 5), value).diagonal())


class Sharing(torch.nn.Module):
    """A buffer that is a parameter's own memory."""

    def __init__(self, value):
        super().__init__()
        self.linear = torch.nn.Linear(3, 3)
        torch.nn.init.constant_(self.linear.weight, value)
        self.register_buffer("seen", self.linear.weight.data)


class Copying(torch.nn.Linear):
    """Its state dict holds copies, which a hook makes."""

    def __init__(self, value):
        super().__init__(3, 3)
        torch.nn.init.constant_(self.weight, value)
        self.register_state_dict_post_hook(
            lambda module, state, prefix, _: state.update(
                {name: tensor.clone() for name, tensor in state.items()}
            )
        )


@pytest.mark.long
@pytest.mark.parametrize("blocking", [True, False])
@pytest.mark.parametrize("make", [Strided, Sharing, Copying])
def test_a_model_comes_back_however_it_holds_its_tensors(tmp_path, make, blocking):
    model, other = make(2.0), make(3.0)

    def program(comm):
        with Checkpoints(tmp_path, comm=comm) as checkpoints:
            checkpoints.save(4, model=model, blocking=blocking)
            return checkpoints.load(model=other)

    assert together(1, program) == [4]
    for one, two in zip(model.state_dict().values(), other.state_dict().values(), strict=True):
        assert torch.equal(one, two)
    assert all(
        torch.equal(p, q) for p, q in zip(model.parameters(), other.parameters(), strict=True)
    )


def test_a_save_tells_the_run_directory_how_far_the_run_has_come(tmp_path, monkeypatch):
    """Else a run without an `Ending` seems to make no progress, and is not run again."""
    monkeypatch.setenv("MPITRAIN_RUN_DIR", str(tmp_path))
    for step, blocking in ((3, True), (5, False)):
        with Checkpoints(tmp_path / "checkpoints") as checkpoints:
            checkpoints.save(step, model=torch.nn.Linear(2, 2), blocking=blocking)
        assert outcome.read_saved(str(tmp_path))[0] == step


def test_the_order_in_which_parameters_were_updated_does_not_matter():
    """With schedule="priority" it is that in which gradients arrive, on each rank another."""
    found = []
    for backwards in (False, True):
        model = torch.nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        for param in sorted(model.parameters(), key=torch.Tensor.dim, reverse=backwards):
            param.grad = torch.ones_like(param)
            optimizer.step()
            param.grad = None
        found.append(list(names.optimizer_state(optimizer, model)["state"]))
    assert found == [["weight", "bias"]] * 2


def test_functions_among_the_options_stay_those_of_the_program(tmp_path):
    def decays(param):
        return param.ndim > 1

    model = torch.nn.Linear(2, 2)
    optimizers = [
        torch.optim.SGD([{"params": model.parameters(), "decays": decays}], lr=rate)
        for rate in (0.1, 0.2)
    ]
    with Checkpoints(tmp_path) as checkpoints:
        checkpoints.save(1, model=model, optimizer=optimizers[0])
        checkpoints.load(model=model, optimizer=optimizers[1])
    group = optimizers[1].param_groups[0]
    assert (group["decays"], group["lr"]) == (decays, 0.2)
