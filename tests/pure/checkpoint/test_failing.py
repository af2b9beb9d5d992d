"""A save that cannot be is an error on all ranks alike, and leaves nothing behind."""

import gc
import os
import resource
import threading

import h5py
import pytest
import torch
from checkpoint_ranks import ThreadComm, together
from checkpoint_runs import (
    Run,
    saved,
    small_blocks,  # noqa: F401
)

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.storage import files
from mpitrain.errors import Disagreement, SaveFailed, UsageError


@pytest.mark.parametrize("operation", ["write_at", "sync", "rename", "sync_directory"])
@pytest.mark.parametrize("failing", [0, 1])
def test_one_ranks_failure_is_every_ranks_and_leaves_nothing(
    tmp_path, monkeypatch, operation, failing
):
    run = Run()
    saved(tmp_path, run, 1)
    before = sorted(os.listdir(tmp_path))
    real, here = getattr(files, operation), {}

    def program(comm):
        checkpoints = Checkpoints(tmp_path, comm=comm)
        here[threading.get_ident()] = comm.rank
        return checkpoints.save(2, **Run(comm=ThreadComm(0, 1, None)).parts())

    def broken(*arguments):
        if here.get(threading.get_ident()) == failing:
            raise OSError(28, "No space left on device", "disk")
        return real(*arguments)

    monkeypatch.setattr(files, operation, broken)
    if failing == 1 and operation in ("rename", "sync_directory"):
        together(2, program)  # only rank 0 names files
        return
    with pytest.raises(SaveFailed, match=f"rank {failing} of 2: no space left") as error:
        together(2, program)
    assert [str(e) for e in error.value.all_ranks] == [str(error.value)] * 2
    monkeypatch.undo()
    after = sorted(os.listdir(tmp_path))
    if operation == "sync_directory":  # the new file is whole and in place, only not known durable
        assert set(after) - set(before) == {"step-00000002.h5"}
    else:
        assert after == before


@pytest.mark.parametrize("way", ["save", "snapshot"])
def test_a_quota_leaves_no_hdf5_file_open(tmp_path, caplog, way):
    """HDF5 would crash the process in a later garbage collection."""
    checkpoints, parts = Checkpoints(tmp_path, local=tmp_path / "local"), Run().parts()
    limits, before = resource.getrlimit(resource.RLIMIT_FSIZE), h5py.h5f.get_obj_count()
    resource.setrlimit(resource.RLIMIT_FSIZE, (2000, limits[1]))
    try:
        if way == "save":
            with pytest.raises(SaveFailed, match="file too large: .* raise the quota"):
                checkpoints.save(1, **parts)
        else:
            assert checkpoints.snapshot(1, **parts) is None and "file too large" in caplog.text
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    gc.collect()
    assert h5py.h5f.get_obj_count() <= before
    with checkpoints:
        getattr(checkpoints, way)(2, **parts)
        assert checkpoints.load(**parts) == 2


def test_too_little_space_is_known_before_anything_is_written(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "free_bytes", lambda path: 1000)
    with pytest.raises(SaveFailed, match="needs up to [0-9]+ bytes and .* has 1000 left"):
        saved(tmp_path, Run())
    assert os.listdir(tmp_path) == []


def test_ranks_that_hold_different_tensors_are_told_which(tmp_path):
    with pytest.raises(Disagreement, match="/model/0.weight.*rank 1"):
        together(
            2,
            lambda comm: Checkpoints(tmp_path, comm=comm).save(
                1, model=Run(width=40 + comm.rank).model
            ),
        )
    with pytest.raises(Disagreement, match="step is 0 on rank 0 and 1 on rank 1"):
        together(
            2, lambda comm: Checkpoints(tmp_path, comm=comm).save(comm.rank, model=Run().model)
        )
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize(
    "parts, words",
    [
        ({"model": 5}, "model=int: give a torch.nn.Module"),
        ({"optimizer": torch.optim.SGD([torch.ones(1)])}, "optimizer= needs model="),
        ({"extra": {"f": print}}, "/extra/f is a builtin_function_or_method"),
        ({"extra": [1]}, "extra=list: give a dict"),
        ({"data": 5}, "data=int: it has no state_dict"),
        ({"extra": {"x": torch.ones(2).to_sparse()}}, "/extra/x is of layout torch.sparse_coo"),
        ({"extra": {"x": torch.ones(2, device="meta")}}, "/extra/x is on the meta device"),
    ],
)
def test_what_cannot_be_saved_is_a_usage_error_on_all_ranks(tmp_path, parts, words):
    with pytest.raises(UsageError, match=words):
        together(2, lambda comm: Checkpoints(tmp_path, comm=comm).save(1, **parts))
    assert os.listdir(tmp_path) == []


def test_an_unusable_directory_is_a_usage_error_on_all_ranks(tmp_path):
    (tmp_path / "file").write_text("x")
    with pytest.raises(UsageError, match="directory='.*file/sub' cannot be written") as error:
        together(2, lambda comm: Checkpoints(tmp_path / "file" / "sub", comm=comm))
    assert [str(e) for e in error.value.all_ranks] == [str(error.value)] * 2


def test_a_directory_that_only_some_ranks_see_is_a_usage_error_on_all(tmp_path):
    with pytest.raises(UsageError, match="rank 1 of 2: .*not the same directory") as error:
        together(2, lambda comm: Checkpoints(tmp_path / str(comm.rank), comm=comm))
    assert len(error.value.all_ranks) == 2
    assert os.listdir(tmp_path / "0") == []


def test_a_directory_that_cannot_be_made_is_told_as_that():
    with pytest.raises(UsageError, match="directory='/proc/x' cannot be written: no such file"):
        Checkpoints("/proc/x")


@pytest.mark.parametrize(
    "options, words",
    [
        ({"keep": 0}, "keep=0"),
        ({"keep": "all"}, "keep='all'"),
        ({"mode": "share"}, "did you mean 'shared'"),
    ],
)
def test_unusable_options_are_usage_errors(tmp_path, options, words):
    with pytest.raises(UsageError, match=words):
        Checkpoints(tmp_path, comm=ThreadComm(0, 1, None), **options)
