"""Compressor and synchronizer state survives `ckpt convert`, and loads from released files.

released/methods/ was written by running this file with mpitrain at f9b6353: for each method a
checkpoint of step 6, and the parameters that the same run had after step 12. Never write it anew.
"""

import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy
import pytest
import torch
from methods import optimizer_for

import mpitrain as mt
from mpitrain import compressors, synchronizers
from mpitrain.checkpoint.reading import convert
from mpitrain.checkpoint.reading.compare import differences
from mpitrain.checkpoint.reading.verify import verify_file
from mpitrain.comm.threaded import run

RELEASED = Path(__file__).parents[1] / "released" / "methods"
NAME = "step-00000006.h5"
GOLDEN = {
    "diloco": ("shared", lambda: {"synchronizer": mt.DiLoCo(every=3)}),
    "top_k": ("sharded", lambda: {"compressor": "top_k"}),
    "dgc": ("shared", lambda: {"compressor": "dgc"}),
    "power_sgd": ("shared", lambda: {"compressor": mt.PowerSGD(rank=1)}),
}


def train(directory, options, steps, mode="shared"):
    """Resume, train, and save after step 6. The weight's first dimension is the number of ranks."""

    def program(comm):
        model = torch.nn.Linear(600, 2, bias=False, dtype=torch.float64)
        model.weight.data = torch.arange(1200.0, dtype=torch.float64).sin().reshape(2, 600)
        inner = optimizer_for(options(), model.parameters(), 0.001)
        optimizer = mt.DistributedOptimizer(inner, model, comm, schedule="at_end", **options())
        checkpoints = mt.Checkpoints(directory, comm=comm, mode=mode)
        first = checkpoints.load(model=model, optimizer=optimizer)
        for step in range(first + 1, steps + 1):
            batch = torch.from_numpy(numpy.random.RandomState(9 * step + comm.rank).randn(4, 600))
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
            if step == 6:
                checkpoints.save(step, model=model, optimizer=optimizer)
        return first, model.weight.detach().numpy()

    return run(2, program)[0]


@pytest.mark.parametrize("method", GOLDEN)
def test_a_released_checkpoint_resumes_with_its_method_state(tmp_path, method):
    shutil.copytree(RELEASED / method, tmp_path, dirs_exist_ok=True)
    datasets = verify_file(str(tmp_path / NAME)).datasets
    assert any(path.startswith("/communication/method/kept/") for path in datasets)
    first, weight = train(tmp_path, GOLDEN[method][1], 12)
    assert first == 6
    # Compressors compute in float32, which another processor may round differently.
    numpy.testing.assert_allclose(weight, numpy.load(tmp_path / "weight.npy"), rtol=0, atol=1e-6)


@pytest.mark.parametrize(
    "option, method",
    [
        *(("compressor", name) for name in compressors.TABLE),
        *(("synchronizer", name) for name in synchronizers.TABLE),
        ("synchronizer", mt.OneBitAdam(start=2)),
    ],
)
@pytest.mark.long
def test_convert_keeps_the_state_of_every_method(tmp_path, option, method):
    train(tmp_path, lambda: {option: method}, 6)
    saved = verify_file(str(tmp_path / NAME))
    sharded = verify_file(convert.rewrite(saved, tmp_path / "sharded", 2, "sharded"))
    assert list(differences(saved, sharded)) == []
    wider = verify_file(convert.rewrite(sharded, tmp_path / "wider", 3, "shared"))
    assert [line for line in differences(saved, wider) if not line.startswith("/rng/")] == []


@pytest.mark.long
def test_a_wrapped_optimizer_keeps_its_method_state_or_raises_after_the_save(tmp_path):
    from accelerate.optimizer import AcceleratedOptimizer

    def program(comm):
        model = torch.nn.Linear(600, 2)
        optimizer = mt.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), 0.1), model, comm, synchronizer="diloco"
        )
        accelerated = object.__new__(AcceleratedOptimizer)  # its constructor sets global state
        accelerated.optimizer = optimizer
        other = SimpleNamespace(
            state_dict=optimizer.state_dict, param_groups=optimizer.param_groups
        )
        checkpoints = mt.Checkpoints(tmp_path, comm=comm)
        path = checkpoints.save(1, model=model, optimizer=accelerated)
        assert checkpoints.load(model=model, optimizer=accelerated) == 1
        with pytest.raises(mt.errors.UsageError, match="2 is saved, but .*SimpleNamespace wraps"):
            checkpoints.save(2, model=model, optimizer=other, blocking=False)
        assert checkpoints.load(model=model) == 2
        return path

    assert "/documents/communication" in verify_file(run(1, program)[0]).datasets


if __name__ == "__main__":
    for name, (mode, options) in GOLDEN.items():
        numpy.save(RELEASED / name / "weight.npy", train(RELEASED / name, options, 12, mode)[1])
        for hint in ("latest", "history.jsonl"):
            (RELEASED / name / hint).unlink()
