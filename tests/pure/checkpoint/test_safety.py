"""One writer where caches are not coherent, the read-back, and what pruning must keep."""

import os
import threading

import pytest
import torch
from checkpoint_ranks import ThreadComm, together
from checkpoint_runs import Run, loaded, saved, small_blocks, steps_in  # noqa: F401

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.reading.verify import verify_file
from mpitrain.checkpoint.storage import files, prune
from mpitrain.checkpoint.writing import job
from mpitrain.cli import inspect
from mpitrain.errors import SaveFailed, UsageError
from mpitrain.utils import filesystem


def lose_writes(monkeypatch):
    """Let the file system silently drop the whole blocks of tensors."""
    write = files.write_at
    monkeypatch.setattr(
        files,
        "write_at",
        lambda descriptor, data, offset: len(data) == 256 or write(descriptor, data, offset),
    )


@pytest.mark.long
@pytest.mark.parametrize(
    "mounts, nodes, options, expected",
    [
        (["nfs4"] * 3, 3, {}, {0}),
        (["ext4", "nfs", "nfs"], 3, {}, {0}),
        (["unknown"] * 3, 2, {}, {0}),
        (["lustre"] * 3, 3, {}, {0, 1, 2}),
        (["nfs"] * 3, 1, {}, {0, 1, 2}),
        (["nfs"] * 3, 3, {"mode": "sharded"}, {0, 1, 2}),
        (["beegfs"] * 3, 3, {"coherent": True}, {0, 1, 2}),
        (["xfs"] * 3, 1, {"coherent": False}, {0}),
    ],
)
def test_ranks_share_a_file_only_where_it_is_coherent(
    tmp_path, monkeypatch, mounts, nodes, options, expected
):
    run, writers, write, types = Run().train(2), set(), job.write_spans, iter(mounts)
    monkeypatch.setattr(ThreadComm, "node_count", nodes)
    monkeypatch.setattr(filesystem, "mount_type", lambda _: next(types, "ext4"))
    monkeypatch.setattr(
        job,
        "write_spans",
        lambda path, task, *rest: writers.add(task.rank) or write(path, task, *rest),
    )
    saved(tmp_path, run, size=3, **options)
    assert writers == expected
    assert loaded(tmp_path)[0].digest() == run.digest()


@pytest.mark.long
@pytest.mark.parametrize("blocking", [True, False])
def test_a_single_writer_saves_the_rows_of_every_rank(tmp_path, blocking):
    def program(comm):
        generator = torch.Generator().manual_seed(comm.rank)
        with Checkpoints(tmp_path, comm=comm, coherent=False) as checkpoints:
            checkpoints.add_stream("own", generator)
            checkpoints.save(1, model=Run().model, blocking=blocking)
        return generator.get_state().numpy().tobytes()

    states = together(3, program)
    with Reader(verify_file(str(tmp_path / "step-00000001.h5"))) as reader:
        assert all(reader.row("/rng/own", rank).endswith(states[rank]) for rank in range(3))
    assert not list(tmp_path.glob(".tmp-*"))


def test_coherent_takes_no_text(tmp_path):
    with pytest.raises(UsageError, match="coherent='no': give True, False"):
        Checkpoints(tmp_path, coherent="no")


@pytest.mark.parametrize("mode", ["shared", "sharded"])
def test_a_first_save_that_does_not_read_back_fails_on_all_ranks(tmp_path, monkeypatch, mode):
    saved(tmp_path, Run(), 1)
    lose_writes(monkeypatch)
    with pytest.raises(SaveFailed, match="step-00000002.h5 does not read back") as error:
        saved(tmp_path, Run(), 2, size=3, mode=mode)
    assert all(error.value.all_ranks)
    assert steps_in(tmp_path) == [1] and not list(tmp_path.glob(".tmp-*"))


@pytest.mark.long
@pytest.mark.parametrize("small", [prune.SMALL, 0], ids=["at once", "in a thread"])
@pytest.mark.parametrize("keep", [1, 3])
def test_damaged_saves_never_displace_the_last_verified_one(tmp_path, monkeypatch, small, keep):
    monkeypatch.setattr(prune, "SMALL", small)
    with Checkpoints(tmp_path, keep=keep) as checkpoints:
        checkpoints.save(1, **Run().parts())
        lose_writes(monkeypatch)
        with pytest.raises(SaveFailed, match="does not read back"):
            for step in range(2, 6):
                checkpoints.save(step, **Run().parts())
    assert loaded(tmp_path)[0].step == 1


def test_a_damaged_save_of_the_same_step_does_not_replace_it(tmp_path, monkeypatch):
    with Checkpoints(tmp_path) as checkpoints:
        checkpoints.save(1, **Run().parts())
        lose_writes(monkeypatch)
        with pytest.raises(SaveFailed, match="does not read back"):
            checkpoints.save(1, **Run().parts())
    assert loaded(tmp_path)[0].step == 1


def test_after_the_first_save_one_in_keep_is_read_and_no_save_reads_itself(tmp_path, monkeypatch):
    reads = []
    monkeypatch.setattr(prune, "SMALL", 0)
    for function in ("read_back", "verify_file"):
        monkeypatch.setattr(
            prune,
            function,
            lambda path: reads.append(
                (int(path[-11:-3]), threading.current_thread() is threading.main_thread())
            ),
        )
    with Checkpoints(tmp_path, keep=3) as checkpoints:
        for step in range(1, 8):
            checkpoints.save(step, **Run().parts())
    assert reads == [(1, True), (4, False), (7, False)] and steps_in(tmp_path) == [5, 6, 7]


def test_a_sharded_checkpoint_survives_an_interrupted_replacement(tmp_path, monkeypatch):
    run, rename = Run().train(1), os.rename
    saved(tmp_path, run, mode="sharded")

    def interrupted(source, target):
        rename(source, target)
        raise OSError(5, "the node is lost")

    with monkeypatch.context() as patch, pytest.raises(SaveFailed):
        patch.setattr(files, "_exchanged", lambda *_: False)  # as on NFS
        patch.setattr(os, "rename", interrupted)
        saved(tmp_path, Run(), mode="sharded")
    assert steps_in(tmp_path) == []
    assert loaded(tmp_path)[0].digest() == run.digest()


def test_verify_says_when_it_has_not_read_the_data(tmp_path, capsys):
    assert inspect.main(["verify", saved(tmp_path, Run())]) == 0
    assert "the data was not read, use --full" in capsys.readouterr().out


def test_a_checkpoint_pinned_while_the_pruner_reads_is_kept(tmp_path, monkeypatch):
    with Checkpoints(tmp_path, keep=2) as checkpoints:
        for step in (1, 2):
            checkpoints.save(step, **Run().parts())
        monkeypatch.setattr(prune, "read_back", lambda _: inspect.main(["pin", str(tmp_path), "1"]))
        checkpoints.save(3, **Run().parts())
    assert steps_in(tmp_path) == [1, 2, 3]


@pytest.mark.long
def test_a_warning_of_a_writer_process_is_shown_by_its_rank(tmp_path, caplog):
    (tmp_path / "history.jsonl").mkdir()
    with Checkpoints(tmp_path) as checkpoints:
        checkpoints.save(1, **Run().parts(), blocking=False)
    assert "cannot write history.jsonl" in caplog.text
