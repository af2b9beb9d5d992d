"""mode="sharded": the same promises, kept by a directory of files."""

import os
import shutil

import h5py
import numpy
import pytest
import torch
from checkpoint_ranks import together

from mpitrain.checkpoint import Checkpoints, save
from mpitrain.checkpoint.format import layout
from mpitrain.checkpoint.storage import files
from mpitrain.errors import Damaged, SaveFailed


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    """Cut tensors of a few hundred bytes into several blocks."""
    monkeypatch.setattr(save, "BLOCK", 256)


def net(seed=0):
    torch.manual_seed(seed)
    return torch.nn.Sequential(
        torch.nn.Linear(30, 40),
        torch.nn.BatchNorm1d(40),
        torch.nn.Linear(40, 3, dtype=torch.bfloat16),
    )


def saved(path, model, step=1, size=1, **options):
    return together(
        size,
        lambda comm: Checkpoints(path, comm=comm, mode="sharded", **options).save(
            step, model=model, extra={"x": torch.arange(300)}
        ),
    )[0]


def loaded(path, size=1):
    """Load on `size` ranks; return step and bytes of every rank's model."""

    def program(comm):
        model = net(9)
        step = Checkpoints(path, comm=comm).load(model=model)
        return step, raw(model)

    return together(size, program)


def raw(model):
    return [
        tensor.detach().reshape(-1).view(torch.uint8).tolist()
        for tensor in model.state_dict().values()
    ]


@pytest.mark.parametrize("before, after", [(1, 2), (2, 3), (3, 1), (4, 4), (6, 2)])
def test_a_sharded_checkpoint_comes_back_on_any_number_of_ranks(tmp_path, before, after):
    model = net()
    path = saved(tmp_path, model, 5, before)
    assert sorted(os.listdir(path)) == [
        "index.h5",
        *(f"shard-{rank:04d}.h5" for rank in range(before)),
    ]
    assert loaded(tmp_path, after) == [(5, raw(model))] * after


def test_every_shard_shows_its_part_to_plain_h5py(tmp_path):
    model = net()
    path, found = saved(tmp_path, model, 1, 3), {}
    for rank in range(3):
        with h5py.File(os.path.join(path, f"shard-{rank:04d}.h5"), "r") as file:
            file.visititems(
                lambda name, o: found.update({name: o[()]} if isinstance(o, h5py.Dataset) else {})
            )
    runs = [
        found[name]
        for name in sorted(
            (name for name in found if name.startswith("model/0.weight")),
            key=lambda name: int(name.split("[")[1].split(":")[0]),
        )
    ]
    numpy.testing.assert_array_equal(
        numpy.concatenate(runs), model[0].weight.detach().numpy().reshape(-1)
    )
    assert "documents/model" in found


def damage_byte(path, at):
    with open(path, "r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 4]))


@pytest.mark.parametrize("size", [1, 2])
def test_damage_in_any_file_is_found(tmp_path, size):
    path = saved(tmp_path, net(), 1, 2)
    whole = shutil.copytree(path, tmp_path / "whole")
    with h5py.File(os.path.join(path, "shard-0001.h5"), "r") as file:
        places = []
        file.visititems(
            lambda _, o: places.append(o.id.get_offset()) if isinstance(o, h5py.Dataset) else None
        )
    acts = [
        lambda: damage_byte(os.path.join(path, "shard-0001.h5"), places[0]),
        lambda: damage_byte(os.path.join(path, "shard-0001.h5"), places[-1]),
        lambda: os.remove(os.path.join(path, "shard-0000.h5")),
        lambda: os.truncate(os.path.join(path, "shard-0001.h5"), 3000),
        lambda: os.remove(os.path.join(path, "index.h5")),
        lambda: shutil.copy(
            os.path.join(path, "shard-0001.h5"), os.path.join(path, "shard-0000.h5")
        ),
    ]
    for act in acts:
        act()
        with pytest.raises(Damaged, match="none of the 1 checkpoints"):
            loaded(tmp_path, size)
        shutil.rmtree(path)
        shutil.copytree(whole, path)
    assert loaded(tmp_path, size)[0][0] == 1


def test_a_shard_of_another_step_is_found(tmp_path):
    first, second = saved(tmp_path, net(1), 1, 2), saved(tmp_path, net(2), 2, 2)
    shutil.copy(os.path.join(first, "shard-0001.h5"), os.path.join(second, "shard-0001.h5"))
    assert loaded(tmp_path)[0] == (1, raw(net(1)))


@pytest.mark.long
@pytest.mark.parametrize("exchanged", [True, False])
def test_saving_a_step_again_replaces_it_in_either_mode(tmp_path, monkeypatch, exchanged):
    if not exchanged:
        monkeypatch.setattr(files, "_exchanged", lambda source, target: False)
    for mode in ("sharded", "sharded", "shared", "sharded", "shared", "shared"):
        for seed in (3, 4):
            model = net(seed)
            together(
                2,
                lambda comm, mode=mode, model=model: Checkpoints(
                    tmp_path, comm=comm, mode=mode
                ).save(7, model=model),
            )
            assert loaded(tmp_path)[0] == (7, raw(model))
    assert sorted(os.listdir(tmp_path)) == ["history.jsonl", "latest", "step-00000007.h5"]


def test_directories_are_pruned_and_the_newest_two_that_verify_are_not(tmp_path):
    for step in range(1, 5):
        path = saved(tmp_path, net(step), step, 2, keep=None)
        if step > 2:
            os.remove(os.path.join(path, "shard-0001.h5"))
    saved(tmp_path, net(5), 5, 2, keep=1)
    assert sorted(
        layout.step_of(name) for name in os.listdir(tmp_path) if layout.step_of(name)
    ) == [2, 5]


@pytest.mark.parametrize("operation", ["write_at", "sync", "rename"])
def test_a_failure_leaves_nothing(tmp_path, monkeypatch, operation):
    saved(tmp_path, net(), 1, 2)
    before = sorted(os.listdir(tmp_path))

    def broken(*arguments):
        raise OSError(28, "No space left on device", "disk")

    monkeypatch.setattr(files, operation, broken)
    with pytest.raises(SaveFailed, match="no space left on device"):
        saved(tmp_path, net(), 2, 2)
    monkeypatch.undo()
    assert sorted(os.listdir(tmp_path)) == before
