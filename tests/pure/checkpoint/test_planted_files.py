"""Links and FIFOs that somebody left under a job's file names harm no other file."""

import os

import pytest

from mpitrain import trace
from mpitrain.checkpoint.storage import files
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.cli import main


@pytest.fixture(params=["link", "fifo"])
def plant(request, tmp_path):
    """Plants a file in tmp_path; the target of links must be unchanged in the end."""
    notes = tmp_path / "notes"
    notes.write_text("mine")
    make = os.mkfifo if request.param == "fifo" else lambda path: path.symlink_to(notes)
    yield lambda name: make(tmp_path / name)
    assert notes.read_text() == "mine"


def test_in_a_directory_of_checkpoints(tmp_path, plant, caplog):
    for name in ("history.jsonl", "latest", "step-00000001.pin"):
        plant(name)
    directory = Directory(tmp_path)
    directory.record("saved", "step-00000001.h5")
    assert "cannot write history.jsonl" in caplog.text
    directory.mark_latest("step-00000001.h5")
    assert (tmp_path / "latest").read_text() == "step-00000001.h5\n"
    with pytest.raises(PermissionError, match="not a regular file"):
        directory.pin(1)


def test_among_traces(tmp_path, plant, capsys):
    plant("rank-0.json")
    plant("merged.json")
    os.mkfifo(tmp_path / "rank-1.json")
    trace.start(str(tmp_path), 0, 1)
    trace.stop()
    assert main(["trace", "merge", str(tmp_path)]) == 2
    assert "merged.json': not a regular file" in capsys.readouterr().err


def test_pruning_a_linked_checkpoint_removes_only_the_link(tmp_path):
    (tmp_path / "archive").mkdir()
    (tmp_path / "archive" / "index.h5").touch()
    (tmp_path / "step-00000001.h5").symlink_to("archive")
    files.remove(Directory(tmp_path).set_aside("step-00000001.h5"))
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["archive", "index.h5"]
