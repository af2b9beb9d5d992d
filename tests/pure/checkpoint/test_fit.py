"""A resume or an export that would silently lose a part is refused."""

import pytest
import torch
from checkpoint_ranks import together
from checkpoint_runs import Run, saved
from safetensors.torch import load_file

from mpitrain.checkpoint import Checkpoints
from mpitrain.cli import inspect
from mpitrain.errors import Mismatch, UsageError


@pytest.mark.parametrize("part", ["scheduler", "scaler"])
def test_a_saved_scheduler_or_scaler_is_loaded_or_dropped_by_name(tmp_path, part):
    saved(tmp_path, Run().train(1))
    parts = Run().parts()
    with Checkpoints(tmp_path) as checkpoints:
        with pytest.raises(Mismatch, match=f"drop it with {part}=False; nothing was modified"):
            checkpoints.load(**parts | {part: None})
        assert checkpoints.load(model=parts["model"]) == 1
        assert checkpoints.load(**parts | {part: False}) == 1
        checkpoints.save(1, **parts | {part: False})
    assert Checkpoints(tmp_path).load(**parts | {part: None}) == 1


def test_a_second_scheduler_is_needed_and_a_disabled_scaler_is_not(tmp_path):
    run, checkpoints = Run(), Checkpoints(tmp_path)
    parts = {"model": run.model, "optimizer": run.optimizer}
    both = [run.scheduler, torch.optim.lr_scheduler.LinearLR(run.optimizer)]
    checkpoints.save(1, **parts, scheduler=both, scaler=torch.amp.GradScaler("cpu", enabled=False))
    with pytest.raises(Mismatch, match="it has 2 schedulers"):
        checkpoints.load(**parts, scheduler=run.scheduler)
    assert checkpoints.load(**parts, scheduler=both) == 1


class Divided(torch.optim.Optimizer):
    """Each rank keeps the momentum of its own rows."""

    def __init__(self, params):
        super().__init__(params, {})

    def step(self):
        pass


@pytest.mark.parametrize("argument", ["optimizer", "state"])
def test_an_optimizer_that_divides_its_state_needs_the_same_ranks(tmp_path, argument):
    def program(comm, kind, saves):
        model = torch.nn.Linear(1, 6, bias=False)
        model.weight.data.fill_(1)
        optimizer = kind(model.parameters())
        optimizer.state[model.weight]["momentum_buffer"] = torch.full((2, 1), 1.0 + comm.rank)
        parts = {
            "model": model,
            argument: {"mine": optimizer} if argument == "state" else optimizer,
        }
        checkpoints = Checkpoints(tmp_path / kind.__name__, comm=comm)
        return checkpoints.save(1, **parts) if saves else checkpoints.load(**parts)

    for kind in Divided, torch.optim.SGD:  # torch's differs after local steps, and is whole
        together(3, lambda comm, kind=kind: program(comm, kind, saves=True))
    assert together(3, lambda comm: program(comm, Divided, saves=False)) == [1] * 3
    assert together(2, lambda comm: program(comm, torch.optim.SGD, saves=False)) == [1] * 2
    with pytest.raises(Mismatch, match="own state of Divided, and there are 2: resume on 3"):
        together(2, lambda comm: program(comm, Divided, saves=False))


@pytest.mark.parametrize("option, read", [("--torch", torch.load), ("--safetensors", load_file)])
def test_an_export_of_ranks_that_differ_needs_a_rank(tmp_path, option, read):
    def program(comm):
        model = torch.nn.Linear(1, 1)
        model.weight.data.fill_(comm.rank), model.bias.data.fill_(5)
        model.register_buffer("seen", torch.full((1 + comm.rank,), comm.rank))
        Checkpoints(tmp_path, comm=comm).save(1, model=model)

    together(3, program)
    export = ["export", str(tmp_path), option, str(tmp_path / "out")]
    with pytest.raises(UsageError, match="such as /model/weight.* --rank, from 0 to 2"):
        inspect.main(export)
    with pytest.raises(UsageError, match="--rank 3"):
        inspect.main([*export, "--rank", "3"])
    assert not (tmp_path / "out").exists() and inspect.main([*export, "--rank", "2"]) == 0
    exported = {name: tensor.tolist() for name, tensor in read(tmp_path / "out").items()}
    assert exported == {"weight": [[2]], "bias": [5], "seen": [2, 2, 2]}
