"""Files of every version of the format that was ever written must stay readable.

golden/version-1 was saved by version 1 of the format from `run()` on one rank; version-2 has what
the rank keeps back of its gradients, too; version-3 has a typed value, version-4 NumPy scalars,
version-5 a quantized tensor.
To add a version: run this file, which saves `run()` anew under golden/, and leave the old ones.
"""

import shutil
from collections import deque
from pathlib import Path

import numpy
import pytest
import torch
from checkpoint_ranks import together
from wrappers import Quantized

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.format import layout
from mpitrain.data import Sampler
from mpitrain.utils.checkpointable import Checkpointable, CheckpointTraits

GOLDEN = sorted((Path(__file__).parents[1] / "golden").iterdir())
SCALARS = {"losses": [numpy.float32(0.1), numpy.float32("inf")], "best": numpy.int64(3)}
KEPT = {
    "plan": {"schedule": "dear", "buckets": []},
    "rows": {"bucket 0": torch.arange(6, dtype=torch.bfloat16) / 8},
}


class Residuals(Checkpointable):
    taken = None

    def checkpoint_traits(self):
        return CheckpointTraits(communicates=True)

    def communication_state(self):
        return KEPT

    def load_communication_state(self, state):
        self.taken = state
        return []


def run(filled=True):
    """Return a run whose every number is known."""
    model = torch.nn.ModuleDict(
        {
            "wte": torch.nn.Embedding(5, 3),
            "norm": torch.nn.BatchNorm1d(3),
            "head": torch.nn.Linear(3, 5, dtype=torch.bfloat16),
        }
    )
    optimizer = torch.optim.AdamW(
        [{"params": model["wte"].parameters(), "lr": 0.5}, {"params": model["head"].parameters()}],
        lr=0.25,
    )
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 4])
    residuals = Residuals()
    optimizer.__checkpoint__ = lambda: residuals

    class One:
        rank, size = 0, 1

    data = Sampler(100, 4, seed=5, comm=One)
    extra = {}
    if filled:
        for k, tensor in enumerate(model.state_dict().values()):
            tensor.copy_((torch.arange(tensor.numel()) + k).reshape(tensor.shape))
        for parameter in model.parameters():
            parameter.grad = torch.ones_like(parameter)
        optimizer.step()
        scheduler.step()
        passes = iter(data)
        next(passes), next(passes)
        extra = {"note": "golden", "pair": (1, 2.5), "t": torch.arange(4, dtype=torch.int16)}
    return {
        "model": model,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "data": data,
        "extra": extra,
    }


def flat(value):
    """Return nested state as text, tensors with all their digits."""
    if isinstance(value, torch.Tensor):
        return f"{value.dtype} {tuple(value.shape)} {value.detach().double().reshape(-1).tolist()}"
    if isinstance(value, dict):
        return {key: flat(item) for key, item in value.items()}
    return value


def test_there_is_a_golden_file_of_every_version():
    assert [path.name for path in GOLDEN] == [f"version-{k + 1}" for k in range(layout.VERSION)]


@pytest.mark.long
@pytest.mark.parametrize("golden", GOLDEN, ids=lambda path: path.name)
def test_a_golden_file_is_read_as_it_was_written(tmp_path, golden):
    shutil.copytree(golden, tmp_path, dirs_exist_ok=True)
    expected, found = run(), run(filled=False)
    state = torch.get_rng_state()
    try:
        assert together(1, lambda comm: Checkpoints(tmp_path, comm=comm).load(**found)) == [3]
        drawn = torch.rand(3).tolist()
    finally:
        torch.set_rng_state(state)
    for part in ("model", "optimizer", "scheduler", "data"):
        assert flat(found[part].state_dict()) == flat(expected[part].state_dict())
    if golden.name >= "version-3":
        assert repr(found["extra"].pop("recent")) == "deque([1], maxlen=2)"
    if golden.name >= "version-4":
        assert repr(found["extra"].pop("scalars")) == repr(SCALARS)
    if golden.name >= "version-5":
        quantized = found["extra"].pop("quantized")
        assert type(quantized) is Quantized and quantized.context == "int8"
        assert (quantized.codes.tolist(), quantized.scale.item()) == ([-127, 1], 0.5)
    assert flat(found["extra"]) == flat(expected["extra"])
    taken = found["optimizer"].__checkpoint__().taken
    assert flat(taken) == (flat(KEPT) if golden.name != "version-1" else None)
    torch.manual_seed(2024)
    assert drawn == torch.rand(3).tolist()


def test_numpy_scalars_of_release_f4c27bb_keep_their_types(tmp_path):
    shutil.copytree(Path(__file__).parents[1] / "released" / "scalars-f4c27bb", tmp_path / "run")
    Checkpoints(tmp_path / "run").load(extra=(extra := {}))
    assert extra == SCALARS and type(extra["losses"][0]) is numpy.float32


if __name__ == "__main__":
    state = run()
    state["extra"]["recent"] = deque([1], maxlen=2)
    state["extra"]["scalars"] = SCALARS
    state["extra"]["quantized"] = Quantized.of(torch.tensor([-63.5, 0.5]))
    torch.manual_seed(2024)
    folder = Path(__file__).parents[1] / "golden" / f"version-{layout.VERSION}"
    path = together(1, lambda comm: Checkpoints(folder, comm=comm).save(3, **state))[0]
    for other in folder.iterdir():
        if str(other) != path:
            other.unlink()
