"""Damage is passed over and told; what does not fit is refused, and nothing is touched."""

import json
import os
import re

import numpy
import pytest
import torch
from checkpoint_ranks import ThreadComm, together
from checkpoint_runs import (
    Run,
    bits,
    flip,
    loaded,
    offset_of,
    saved,
    small_blocks,  # noqa: F401
)

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.format import hdf5, layout
from mpitrain.data import Sampler
from mpitrain.errors import CheckpointError, Damaged, Mismatch, UsageError

# -- damage --------------------------------------------------------------------------------------


def test_the_newest_that_verifies_is_loaded_and_the_reason_is_written_down(tmp_path):
    for step in (1, 2, 3):
        run = Run().train(step)
        path = saved(tmp_path, run, step)
        if step == 1:
            expected = run.digest()
    flip(path, offset_of(path, "model/2.bias"))
    with open(tmp_path / "step-00000002.h5", "r+b") as file:
        file.truncate(3000)

    def program(comm):
        run, checkpoints = (
            Run(seed=99, comm=ThreadComm(0, 1, None)),
            Checkpoints(tmp_path, comm=comm),
        )
        return checkpoints.load(**run.parts()), run.digest(), checkpoints.skipped

    for step, digest, skipped in together(2, program):
        assert step == 1
        assert digest == expected
        assert [name for name, _ in skipped] == ["step-00000003.h5", "step-00000002.h5"]
        assert "/model/2.bias" in skipped[0][1]
    with open(tmp_path / "history.jsonl") as file:
        events = [json.loads(line) for line in file]
    assert [(event["event"], event["checkpoint"][5:13]) for event in events[-3:]] == [
        ("damaged", "00000003"),
        ("damaged", "00000002"),
        ("loaded", "00000001"),
    ]
    assert "/model/2.bias" in events[-3]["why"]


def test_a_directory_of_damaged_checkpoints_is_an_error_not_a_fresh_start(tmp_path):
    path = saved(tmp_path, Run())
    flip(path, offset_of(path, "integrity/seal"))
    run = Run(seed=99)
    before = run.digest()
    with pytest.raises(Damaged, match="none of the 1 checkpoints.*seal") as error:
        together(2, lambda comm: Checkpoints(tmp_path, comm=comm).load(**run.parts()))
    assert run.digest() == before
    assert [str(e) for e in error.value.all_ranks] == [str(error.value)] * 2


@pytest.mark.parametrize("content", [b"", b"not HDF5", b"\x89HDF\r\n\x1a\n" + bytes(500)])
def test_what_is_no_hdf5_file_is_damaged(tmp_path, content):
    (tmp_path / "step-00000001.h5").write_bytes(content)
    with pytest.raises(Damaged, match="step-00000001.h5"):
        together(1, lambda comm: Checkpoints(tmp_path, comm=comm).load(model=Run().model))


def test_an_unfinished_file_is_never_a_candidate(tmp_path):
    path = saved(tmp_path, Run())
    os.rename(path, tmp_path / ".tmp-elsewhere@1-aa-step-00000001.h5")
    assert together(1, lambda comm: Checkpoints(tmp_path, comm=comm).load(model=Run().model)) == [0]


def test_latest_is_only_a_hint(tmp_path):
    saved(tmp_path, Run(), 4)
    assert (tmp_path / "latest").read_text() == "step-00000004.h5\n"
    (tmp_path / "latest").write_text("step-00000009.h5\n")
    assert loaded(tmp_path)[0].step == 4


# -- what does not fit ---------------------------------------------------------------------------


def mismatch(path, run):
    """Return the error of loading into `run`, which must not have been changed."""
    before, extra = run.digest(), dict(run.extra)
    with pytest.raises(Mismatch) as error:
        together(2, lambda comm: Checkpoints(path, comm=comm).load(**run.parts()))
    assert run.digest() == before and run.extra == extra
    assert "\n" not in str(error.value)
    assert len({str(e) for e in error.value.all_ranks}) == 1
    return str(error.value)


@pytest.mark.parametrize(
    "other, words",
    [
        (lambda: Run(width=41), r"'0.weight' is \(40, 30\) in the checkpoint and \(41, 30\)"),
        (lambda: Run(dtype=torch.float64), "'0.weight' is float32 in the checkpoint and float64"),
        (lambda: Run(optimizer="SGD"), "the optimizer was AdamW and is SGD"),
    ],
)
def test_another_model_is_refused_by_its_first_difference(tmp_path, other, words):
    saved(tmp_path, Run().train(1))
    assert re.search(words, mismatch(tmp_path, other()))


def test_names_on_either_side_only_are_refused(tmp_path):
    saved(tmp_path, Run().train(1))
    run = Run()
    run.model.add_module("gate", torch.nn.Linear(2, 2))
    assert "the model has 'gate.weight', which is not in the checkpoint" in mismatch(tmp_path, run)
    run = Run()
    run.model[1] = torch.nn.Identity()
    run.optimizer = torch.optim.AdamW(run.model.parameters())
    assert "the checkpoint has '1.weight', which is not in the model" in mismatch(tmp_path, run)


def test_parameters_moved_between_groups_are_refused(tmp_path):
    saved(tmp_path, Run().train(1))
    run = Run()
    run.optimizer.param_groups[1]["params"].append(run.optimizer.param_groups[0]["params"].pop())
    assert "group 0 of the optimizer held '0.bias'" in mismatch(tmp_path, run)
    run.optimizer.param_groups.reverse()
    assert "group 0 of the optimizer holds '1.weight'" in mismatch(tmp_path, run)


def test_parameters_that_were_tied_after_the_save_are_refused(tmp_path):
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    Checkpoints(tmp_path).save(1, model=model)
    model[1].weight = model[0].weight
    with pytest.raises(Mismatch, match="'1.weight' shares its tensor"):
        Checkpoints(tmp_path).load(model=model)


def test_what_cannot_be_saved_is_named(tmp_path, monkeypatch):
    run, checkpoints = Run(), Checkpoints(tmp_path)
    run.optimizer.state["count"] = {}
    for step, parts, words in [
        (-1, {}, "step=-1"),
        (1, {"optimizer": run.model}, "give a torch optimizer"),
        (1, {"optimizer": Run().optimizer}, "is not a parameter of the model"),
        (1, {"optimizer": run.optimizer}, "keeps state under 'count'"),
        (1, {"extra": {"x": numpy.zeros(1, "M8[s]")}}, "datetime64"),
        (1, {"extra": {frozenset(): 1}}, "a frozenset"),
    ]:
        with pytest.raises((UsageError, CheckpointError), match=words):
            checkpoints.save(step, model=run.model, **parts)
    other = numpy.random.RandomState(numpy.random.PCG64())  # as after set_bit_generator()
    monkeypatch.setattr(numpy.random, "get_state", other.get_state)
    with pytest.raises((UsageError, CheckpointError), match="generator is PCG64"):
        checkpoints.save(1, model=run.model)
    assert not list(tmp_path.glob("*step*"))


def test_reordered_parameters_get_their_own_state(tmp_path):
    run, other = Run().train(2), Run(seed=9)
    saved(tmp_path, run)
    for group in other.optimizer.param_groups:
        group["params"].reverse()
    together(
        1,
        lambda comm: Checkpoints(tmp_path, comm=comm).load(
            model=other.model, optimizer=other.optimizer, scheduler=False, scaler=False
        ),
    )
    for mine, theirs in zip(run.model.parameters(), other.model.parameters(), strict=True):
        assert bits(run.optimizer.state[mine]) == bits(other.optimizer.state[theirs])


def test_another_dataset_and_another_scheduler_are_refused(tmp_path):
    saved(tmp_path, Run().train(1))
    run = Run()
    run.data = Sampler(999, 8, comm=ThreadComm(0, 1, None))
    assert "length=1000, this Sampler has length=999" in mismatch(tmp_path, run)
    run = Run()
    run.scheduler = torch.optim.lr_scheduler.StepLR(run.optimizer, 3)
    assert "the scheduler was CosineAnnealingLR and is StepLR" in mismatch(tmp_path, run)


def test_a_part_that_was_not_saved_is_refused(tmp_path):
    together(1, lambda comm: Checkpoints(tmp_path, comm=comm).save(1, model=Run().model))
    assert "was saved without optimizer=" in mismatch(tmp_path, Run())


def test_a_newer_format_is_refused_and_not_passed_over(tmp_path, monkeypatch):
    saved(tmp_path, Run(), 1)
    monkeypatch.setattr(hdf5, "MIN_READER", 9)
    monkeypatch.setattr(hdf5, "VERSION", 9)
    saved(tmp_path, Run(), 2)
    monkeypatch.undo()
    words = f"needs a reader of version 9; this mpitrain reads up to {layout.VERSION}"
    assert words in mismatch(tmp_path, Run())
