"""The doctor's check of the one-bit methods passes sound runs, and names wrong ones."""

import pytest
import torch

import mpitrain as mt
from mpitrain.cli.doctor import one_bit, training_loops
from mpitrain.comm import threaded
from mpitrain.compressors import Int1
from mpitrain.optim.method.method import Method
from mpitrain.synchronizers.lean import update


def check(monkeypatch, folder, nodes, fault=lambda stage, model: stage, method="lean_diloco"):
    def own_loop(stage, model):
        stage = fault(stage, model)
        inner = model.configure_optimizers()
        optimizer = mt.DistributedOptimizer(inner, model, stage.comm, **stage.method)
        training_loops.run_steps(stage, stage.comm, model=model, optimizer=optimizer)
        optimizer.close()

    def program(comm):
        comm.device = torch.device("cpu")
        return " ".join(one_bit.check(comm, "own loop", method, folder))

    monkeypatch.setitem(training_loops.LOOPS, "own loop", own_loop)
    (result,) = set(threaded.run(len(nodes), program, nodes=nodes, turns=True))
    return result


@pytest.mark.parametrize(
    ("method", "nodes"),
    [
        ("lean_diloco", (0, 0, 0)),
        ("lean_diloco", (0, 0, 1, 1, 1)),
        ("lean_diloco", tuple(range(9))),
        ("one_bit_diloco", (0, 0, 1, 1, 1)),
    ],
)
def test_a_sound_run_passes(monkeypatch, tmp_path, nodes, method):
    assert check(monkeypatch, tmp_path, nodes, method=method).startswith("PASS")


@pytest.mark.parametrize(
    ("owner", "name", "value"), [(Int1, "gain", 1.2), (update, "RESIDUAL_DECAY", 0.5)]
)
def test_a_wrong_scale_or_residual_fails(monkeypatch, tmp_path, owner, name, value):
    monkeypatch.setattr(owner, name, value)
    assert check(monkeypatch, tmp_path, (0, 0, 0)).startswith("FAIL wrong rounds: a weight is")


def test_one_wrong_sign_on_one_rank_fails(monkeypatch, tmp_path):
    def flip(stage, model):
        signs = torch.ones_like(model.weight)
        signs[40, 7] = -1 if stage.comm.rank == 1 else 1
        model.weight.register_hook(signs.mul)
        return stage

    assert check(monkeypatch, tmp_path, (0, 0, 0), flip).startswith("FAIL wrong rounds")


def test_a_resume_without_the_methods_state_fails(monkeypatch, tmp_path):
    monkeypatch.setattr(Method, "load_communication_state", lambda *_: [])
    with pytest.warns(UserWarning, match="empty outer momentum"):
        result = check(monkeypatch, tmp_path, (0, 0, 0))
    assert result.startswith("FAIL wrong resume")
