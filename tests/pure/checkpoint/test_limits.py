"""Resource limits and I/O errors are not damage, and never lead to an older checkpoint."""

import errno
import os
import subprocess
import sys

import pytest
from checkpoint_runs import Run, loaded, saved, steps_in
from patience import PATIENCE

from mpitrain.checkpoint import load
from mpitrain.checkpoint.reading import convert, verify
from mpitrain.checkpoint.storage import files
from mpitrain.cli import inspect
from mpitrain.errors import SaveFailed, Unreadable


@pytest.fixture(scope="module")
def many_shards(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shards")
    return convert.rewrite(verify.verify_file(saved(folder, Run())), folder / "many", 41, "sharded")


@pytest.mark.parametrize(
    "limits, code, result",
    [("-n 24 -d 3000000 -t 100", 0, "every byte agrees"), ("-d 20000", 1, "UNREADABLE")],
)
@pytest.mark.long
def test_a_sound_checkpoint_is_not_damaged_under_limits(many_shards, limits, code, result):
    done = subprocess.run(
        [
            "bash",
            "-c",
            f'ulimit {limits}; exec "$@"',
            "-",
            sys.executable,
            "-m",
            "mpitrain",
            "ckpt",
            "verify",
            "--full",
            many_shards,
        ],
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    assert done.returncode == code and result in done.stdout, done


def failing(number):
    def fail(*_):
        raise MemoryError if number == errno.ENOMEM else OSError(number, os.strerror(number))

    return fail


@pytest.mark.long
@pytest.mark.parametrize(
    "module, function", [(files, "read_at"), (verify, "sums_of_file"), (load.modules, "load_model")]
)
@pytest.mark.parametrize(
    "number, remedy",
    [
        (errno.EMFILE, "ulimit -n"),
        (errno.ENOMEM, "ulimit -d"),
        (errno.EACCES, "permissions"),
        (errno.EIO, "file system"),
    ],
)
def test_an_error_of_the_environment_ends_the_load_on_all_ranks(
    tmp_path, monkeypatch, module, function, number, remedy
):
    for step in (1, 2):
        saved(tmp_path, Run(), step)
    monkeypatch.setattr(module, function, failing(number))
    with pytest.raises(Unreadable, match=f"step-00000002.h5 cannot be read.*{remedy}") as error:
        loaded(tmp_path, 3)
    assert all(isinstance(each, Unreadable) for each in error.value.all_ranks)
    assert "damaged" not in (tmp_path / "history.jsonl").read_text()


def test_while_nothing_can_be_read_saves_succeed_and_nothing_is_pruned(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "read_at", failing(errno.EMFILE))
    for step in (1, 2, 3):
        saved(tmp_path, Run(), step, keep=1)
    assert inspect.main(["prune", "--keep", "1", str(tmp_path)]) == 1
    assert steps_in(tmp_path) == [1, 2, 3]
    with pytest.raises(SaveFailed, match="is not replaced.*too many open files"):
        saved(tmp_path, Run(), 3)
