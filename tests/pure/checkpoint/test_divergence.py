"""A state with NaN costs no sound checkpoint, and no load picks it. The oracle is torch.isnan."""

import shutil
from pathlib import Path

import pytest
import torch
from checkpoint_runs import steps_in

from mpitrain.checkpoint import Checkpoints
from mpitrain.cli import inspect
from mpitrain.comm.threaded import run
from mpitrain.errors import Diverged

RELEASED = Path(__file__).parents[1] / "released" / "directories-654d7924"


def trained():
    """Return the parts of a run after one step. The bias is the last rank's to write."""
    model = torch.nn.Linear(2, 1)
    model.load_state_dict({"weight": torch.ones(1, 2), "bias": torch.ones(1)})
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    model(torch.ones(2)).backward()
    optimizer.step()
    return {"model": model, "optimizer": optimizer}


def spoil(tensor):
    tensor.detach().view(-1)[-1] = torch.nan


def store(checkpoints, way, step, parts):
    if way == "snapshot":
        checkpoints.snapshot(step, **parts)
    else:
        checkpoints.save(step, **parts, blocking=way != "background")


@pytest.mark.parametrize(
    "way", ["shared", "sharded", "snapshot", pytest.param("background", marks=pytest.mark.long)]
)
def test_nan_is_refused_on_all_ranks_and_one_such_file_is_kept(tmp_path, way):
    def program(comm):
        mode = "sharded" if way == "sharded" else "shared"
        local = tmp_path / "local" if way == "snapshot" else None
        parts = trained()
        with Checkpoints(tmp_path, keep=1, mode=mode, local=local, comm=comm) as checkpoints:
            store(checkpoints, way, 10, parts)
            spoil(parts["model"].bias)
            for step in (10, 20, 30):
                with pytest.raises(Diverged, match=f"step {step} .* NaN in /model/bias.* is in"):
                    store(checkpoints, way, step, parts)
                    checkpoints.load()  # waits for a background save
                assert steps_in(tmp_path) == [10]
            assert checkpoints.load(**parts) == 10
        return parts["model"].bias.item()

    assert run(3, program) == [pytest.approx(0.9)] * 3
    assert steps_in(tmp_path / "diverged") == [30] and not list(tmp_path.glob(".tmp-*"))
    aside, model = Checkpoints(tmp_path / "diverged"), torch.nn.Linear(2, 1)
    with pytest.raises(Diverged, match="none of the 1 checkpoints"):
        aside.load(model=model)
    assert aside.load(model=model, step=30) == 30 and model.bias.isnan()


def momentum(parts):
    return parts["optimizer"].state[parts["model"].bias]["momentum_buffer"]


def as_state(parts):
    return {"state": {"critic": parts["model"], "its optimizer": parts["optimizer"]}}


def frozen_copy(parts):
    return {"model": parts["model"].requires_grad_(False)}


def renamed(parts):
    def rename(module, state, *_):
        state["offset"] = state.pop("bias")

    parts["model"].register_state_dict_post_hook(rename)
    return parts


def with_another_optimizer(parts):
    return parts | {"optimizer": torch.optim.SGD([parts["model"].weight])}


SPOILED = {
    "frozen copy": (lambda parts: parts["model"].bias, frozen_copy),
    "renamed": (lambda parts: parts["model"].bias, renamed),
    "optimizer not passed": (lambda parts: parts["model"].bias, with_another_optimizer),
    "momentum": (momentum, dict),
    "weights alone": (lambda parts: parts["model"].bias, lambda parts: {"model": parts["model"]}),
    "frozen for this step": (lambda parts: parts["model"].bias.requires_grad_(False), dict),
    "module in state": (lambda parts: parts["model"].bias, as_state),
    "optimizer in state": (momentum, as_state),
}


@pytest.mark.parametrize("case", SPOILED)
def test_nan_on_one_rank_is_found_wherever_training_keeps_it(tmp_path, case):
    def program(comm):
        tensor_of, arguments_of = SPOILED[case]
        tensor = tensor_of(parts := trained())
        if comm.rank == 1 or case == "renamed":  # such a tensor is saved like a buffer
            spoil(tensor)
        with pytest.raises(Diverged):
            Checkpoints(tmp_path, comm=comm).save(1, **arguments_of(parts))

    run(3, program)
    assert steps_in(tmp_path) == []


def test_nan_that_is_not_trained_and_infinity_are_saved(tmp_path, capsys):
    parts, nan = trained(), torch.full((3,), torch.nan)
    model = parts["model"]
    model.register_buffer("unseen", nan.clone())
    model.frozen = torch.nn.Parameter(nan.clone(), requires_grad=False)
    parts["optimizer"].add_param_group({"params": [model.frozen]})
    model.bias.data.fill_(-torch.inf)
    momentum(parts).fill_(torch.inf)
    parts |= {"extra": {"best": nan.clone()}, "state": {"meter": {"mean": nan.clone()}}}
    with Checkpoints(tmp_path) as checkpoints:
        checkpoints.save(1, **parts)
        assert checkpoints.load(**parts) == 1
    assert inspect.main(["verify", "--full", str(tmp_path)]) == 0
    assert "NaN in /model/frozen" in capsys.readouterr().out


@pytest.fixture
def diverged(tmp_path):
    """A run of 0.5.0, of which step 1 is sound and steps 2 and 3 hold NaN."""
    return shutil.copytree(RELEASED / "mine", tmp_path / "mine")


def test_a_resume_passes_over_the_nan_that_an_older_release_has_saved(diverged, caplog):
    parts = trained()
    assert Checkpoints(diverged).load(**parts) == 1
    assert not parts["model"].weight.isnan().any()
    assert caplog.text.count("skipping a diverged checkpoint") == 2


def test_the_commands_name_that_nan_and_keep_the_sound_file(diverged, tmp_path, capsys):
    assert inspect.main(["verify", "--full", str(diverged)]) == 1
    assert capsys.readouterr().out.count("DIVERGED: step-0000000") == 2
    out = str(tmp_path / "model.pt")
    for source, has_nan in (diverged, False), (diverged / "step-00000003.h5", True):
        assert inspect.main(["export", str(source), "--torch", out]) == 0
        assert "step-00000003.h5 holds NaN in /model/weight" in capsys.readouterr().err
        assert torch.load(out)["weight"].isnan().any() == has_nan
    assert inspect.main(["rollback", str(diverged), "2"]) == 1
    assert inspect.main(["prune", str(diverged), "--keep", "1"]) == 0
    assert 1 in steps_in(diverged)
