"""HDF5Dataset(stage=...): one copy per node, and never a partial or outdated one."""

import errno
import fcntl
import os
import pickle
import re
import shutil
import signal
import subprocess
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import h5py
import numpy
import pytest
from patience import PATIENCE

from mpitrain.data import staging
from mpitrain.data.hdf5 import HDF5Dataset
from mpitrain.errors import UsageError
from mpitrain.runtime import staging_progress
from mpitrain.utils import local_disk

pytestmark = pytest.mark.filterwarnings("error")
ROWS = 2000


def write(path, first=0):
    path.parent.mkdir(exist_ok=True)
    with h5py.File(path, "w") as file:
        file["x"] = numpy.arange(first, first + ROWS)
    return path


def overwrite_in_place(path, first):
    """Change the samples, but not the inode, the size or the modification time."""
    before = path.stat()
    with h5py.File(path, "r+", locking=False) as file:
        file["x"][:] = numpy.arange(first, first + ROWS)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def ends(dataset):
    values = [int(dataset[0]), int(dataset[-1])]
    dataset.close()
    return values


def files(directory):
    return sorted(path for path in directory.rglob("*") if path.is_file())


def falls_back(source, local, reason, key="x"):
    with pytest.warns(UserWarning, match=reason) as said:
        dataset = HDF5Dataset(source, key, stage=local)
    assert len(said) == 1
    return dataset


@pytest.fixture
def source(tmp_path):
    return write(tmp_path / "shared" / "data.h5")


@pytest.fixture
def local(tmp_path):
    return tmp_path / "local"


@pytest.fixture
def blocks(monkeypatch):
    """Copy in several blocks; `hook` runs after each, and `copied` lists the files' sizes."""
    seen, original = SimpleNamespace(copied=[], hook=lambda: None), staging._write

    def counted(reader, folder, nbytes, report):
        seen.copied.append(nbytes)
        original(reader, folder, nbytes, lambda done: (report(done), seen.hook()))

    monkeypatch.setattr(staging, "BLOCK_NBYTES", 5000)
    monkeypatch.setattr(staging, "_write", counted)
    return seen


def test_samples_come_from_a_private_copy_also_after_pickling(source, local):
    dataset, content = HDF5Dataset(source, "x", stage=local), source.read_bytes()
    source.unlink()
    assert ends(dataset) == ends(pickle.loads(pickle.dumps(dataset))) == [0, ROWS - 1]
    assert [path.read_bytes() for path in files(local)] == [content]
    assert [path.stat().st_mode & 0o777 for path in local.iterdir()] == [0o700]


def test_concurrent_ranks_links_and_later_jobs_share_one_copy(source, local, blocks, monkeypatch):
    waiting, all_wait, try_lock = set(), threading.Event(), local_disk.try_lock

    def noted(descriptor):
        if not (locked := try_lock(descriptor)):
            waiting.add(threading.get_ident())
            if len(waiting) == 2:
                all_wait.set()
        return locked

    monkeypatch.setattr(local_disk, "try_lock", noted)
    blocks.hook = lambda: all_wait.wait(PATIENCE)
    with ThreadPoolExecutor(3) as pool:
        datasets = list(pool.map(lambda _: HDF5Dataset(source, "x", stage=local), range(3)))
    source.with_name("link.h5").symlink_to(source)
    datasets.append(HDF5Dataset([source, source.with_name("link.h5")], "x", stage=local))
    assert len(waiting) == 2 and blocks.copied == [source.stat().st_size]
    source.unlink()
    assert [ends(dataset) for dataset in datasets] == [[0, ROWS - 1]] * 4


def test_equal_names_in_two_directories_are_two_files(source, local, tmp_path):
    other = write(tmp_path / "other" / source.name, 7)
    assert ends(HDF5Dataset([source, other], "x", stage=local)) == [0, ROWS + 6]
    assert len(files(local)) == 2


@pytest.mark.parametrize("how", ["in place", "renamed"])
def test_an_outdated_copy_is_replaced(source, local, how):
    earlier = HDF5Dataset(source, "x", stage=local)
    if how == "in place":
        overwrite_in_place(source, 7)
    else:
        shutil.copystat(source, write(source.with_name("new"), 7))
        source.with_name("new").replace(source)
    assert ends(HDF5Dataset(source, "x", stage=local)) == [7, ROWS + 6]
    assert [path.read_bytes() for path in files(local)] == [source.read_bytes()]
    with pytest.warns(UserWarning, match="replaced by a newer version"):
        assert ends(earlier) == [7, ROWS + 6]


@pytest.mark.parametrize("change", [overwrite_in_place, write])
def test_a_file_that_changes_during_the_copy_is_read_in_place(source, local, blocks, change):
    blocks.hook = lambda: change(source, 7)
    assert ends(falls_back(source, local, "is being changed")) == [7, ROWS + 6]
    assert files(local) == []


def test_a_copy_begins_only_when_a_write_would_get_a_new_time_stamp(source, local, monkeypatch):
    events, of_open = [], staging.Version.of_open
    whole_seconds = staticmethod(lambda file: of_open(file)._replace(ctime_ns=10**18))
    monkeypatch.setattr(staging.Version, "of_open", whole_seconds)
    monkeypatch.setattr(staging.time, "sleep", lambda pause: events.append((pause, files(local))))
    for _ in range(2):
        HDF5Dataset(source, "x", stage=local)
    assert events == [(2.0, [])]


def test_a_truncated_copy_is_not_read_and_is_made_again(source, local):
    dataset = HDF5Dataset(source, "x", stage=local)
    (copy,) = files(local)
    copy.chmod(0o600)
    os.truncate(copy, 9000)
    with pytest.warns(UserWarning, match="reading the original file"):
        assert ends(dataset) == [0, ROWS - 1]
    HDF5Dataset(source, "x", stage=local)
    assert copy.read_bytes() == source.read_bytes()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_the_copy_of_a_killed_process_is_started_again(source, local, blocks):
    if not (child := os.fork()):
        try:
            blocks.hook = lambda: os.kill(os.getpid(), signal.SIGKILL)
            staging.stage(staging.find_sources([str(source)]), local, {}, None)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == signal.SIGKILL
    assert [path.name for path in files(local)] == ["partial"]
    assert ends(HDF5Dataset(source, "x", stage=local)) == [0, ROWS - 1]
    assert [path.read_bytes() for path in files(local)] == [source.read_bytes()]


def test_a_copier_whose_directory_was_removed_leaves_the_next_ones_file_alone(
    source, local, blocks
):
    def start_another_copy():
        (partial,) = files(local)
        shutil.rmtree(partial.parent)
        partial.parent.mkdir()
        partial.write_bytes(bytes(source.stat().st_size))

    blocks.hook = start_another_copy
    assert ends(falls_back(source, local, "No such file")) == [0, ROWS - 1]
    assert [path.name for path in files(local)] == ["partial"]


def test_a_suspended_copier_is_not_awaited_for_ever(source, local, monkeypatch):
    HDF5Dataset(source, "x", stage=local)
    (copy,) = files(local)
    partial = copy.rename(copy.with_name("partial"))
    monkeypatch.setattr(staging, "STALL_SECONDS", 0)
    folder = os.open(copy.parent, os.O_RDONLY)
    fcntl.flock(folder, fcntl.LOCK_EX)
    assert ends(falls_back(source, local, "has not grown")) == [0, ROWS - 1]
    os.close(folder)
    assert files(local) == [partial]


def test_a_long_flush_of_a_large_copy_is_awaited(source, local, monkeypatch):
    HDF5Dataset(source, "x", stage=local)
    (copy,) = files(local)
    partial, clock = copy.rename(copy.with_name("partial")), SimpleNamespace(now=0)

    def flushes_for_ten_minutes(_):
        clock.now += 60
        return clock.now > 600 and partial.rename(copy)

    monkeypatch.setattr(staging, "SLOW_DISK_RATE", partial.stat().st_size / 600)
    monkeypatch.setattr(local_disk, "try_lock", flushes_for_ten_minutes)
    monkeypatch.setattr(staging, "time", SimpleNamespace(sleep=id))
    monkeypatch.setattr(staging, "run_clock", SimpleNamespace(now=lambda: clock.now))
    dataset = HDF5Dataset(source, "x", stage=local)
    source.unlink()
    assert ends(dataset) == [0, ROWS - 1]


@pytest.mark.parametrize("call, code", [("posix_fallocate", errno.EDQUOT), ("fsync", errno.ENOSPC)])
def test_a_quota_or_a_late_write_error_leaves_no_file(source, local, monkeypatch, call, code):
    def refuse(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, call, refuse)
    paths = [source, write(source.with_name("second.h5"), 7)]
    assert ends(falls_back(paths, local, f"and 1 more .*{os.strerror(code)}")) == [0, ROWS + 6]
    assert files(local) == []


@pytest.mark.parametrize("planted", ["file", "link", "writable"])
def test_a_directory_that_is_not_private_is_neither_read_nor_changed(source, local, planted):
    earlier = HDF5Dataset(source, "x", stage=local)
    (root,), (copy,) = local.iterdir(), files(local)
    copy.unlink()
    write(copy, 666)
    if planted == "writable":
        root.chmod(0o777)
    else:
        moved = root.rename(local / "moved")
        root.symlink_to(moved) if planted == "link" else root.touch()
    before = files(local)
    assert ends(falls_back(source, local, "not a private directory")) == [0, ROWS - 1]
    with pytest.warns(UserWarning, match="reading the original file"):
        assert ends(earlier) == [0, ROWS - 1]
    assert files(local) == before


def test_a_directory_on_a_shared_file_system_gets_no_copy(source, local, monkeypatch):
    monkeypatch.setattr(staging.filesystem, "mount_type", lambda path: "lustre")
    assert ends(falls_back(source, local, "is on lustre")) == [0, ROWS - 1]
    assert not local.exists()


@pytest.mark.parametrize("key", ["link", "group/x", "soft", "virtual", "external"])
def test_data_outside_the_file_is_read_in_place(source, local, key):
    layout = h5py.VirtualLayout((ROWS,), "i8")
    layout[:] = h5py.VirtualSource(source.name, "x", (ROWS,))
    raw = source.with_name("raw")
    raw.touch()
    with h5py.File(source.with_name("top.h5"), "w") as file:
        file["link"] = h5py.ExternalLink(source.name, "x")
        file["group"] = h5py.ExternalLink(source.name, "/")
        file["soft"] = h5py.SoftLink("/link")
        file.create_virtual_dataset("virtual", layout, fillvalue=-1)
        file.create_dataset("external", data=numpy.arange(ROWS), external=str(raw))
    assert ends(falls_back(source.with_name("top.h5"), local, "hold the data", key)) == [
        0,
        ROWS - 1,
    ]
    assert files(local) == []


@pytest.mark.parametrize("stage", [True, "", 3])
def test_a_stage_that_is_no_path_is_refused(source, stage):
    with pytest.raises(UsageError, match=f"stage={stage!r}: give a directory"):
        HDF5Dataset(source, "x", stage=stage)


@pytest.mark.parametrize("stage", ["$TMPDIR", "${TMPDIR}/data", Path("scratch/$TMPDIR")])
def test_an_unexpanded_variable_is_refused(source, stage, monkeypatch):
    monkeypatch.chdir(source.parent)
    with pytest.raises(UsageError, match=re.escape("os.environ['TMPDIR']")):
        HDF5Dataset(source, "x", stage=stage)
    assert os.listdir() == [source.name]


def test_a_new_node_shows_a_bar_if_rank_0_has_its_copies(source, local, capsys):
    comm = SimpleNamespace(rank=1, all_gather_object=lambda own: [False, own, own])
    staging.stage(staging.find_sources([str(source)]), local, {}, comm)
    assert capsys.readouterr().err.count("100%|") == 1


@pytest.mark.parametrize("rank, warns", [(0, 1), (1, 0)])
def test_with_comm_only_rank_0_warns_and_shows_a_bar(source, local, capsys, rank, warns):
    comm = SimpleNamespace(rank=rank, all_gather_object=lambda own: [own, own, "full"])
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        staging.stage(staging.find_sources([str(source)]), local, {}, comm)
    assert [str(one.message) for one in said] == ["full (1 of 3 ranks)"] * warns
    assert capsys.readouterr().err.count("100%|") == warns


def test_a_long_copy_logs_whole_lines_and_is_announced_without_a_gap(monkeypatch, capsys):
    clock, active = SimpleNamespace(now=0), []

    @contextmanager
    def announce(what):
        active.append(clock.now)
        yield
        active.pop()

    monkeypatch.setattr(staging_progress, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(staging_progress.launch, "on_terminal", lambda: False)
    progress = staging_progress.Progress(7200, "staging", show=True, announce=announce)
    for clock.now in range(1, 7200):
        progress.update(clock.now)
        assert clock.now - active[-1] < 3600
    progress.finish_file(7200)
    progress.close()
    log = capsys.readouterr().err
    assert log.count("\n") == 7200 // 30 + 1 and "\r" not in log and not active


def test_the_bar_on_a_terminal_is_one_line_also_without_tqdm(source, local, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "tqdm", None)
    monkeypatch.setattr(staging_progress.launch, "on_terminal", lambda: True)
    for _ in range(2):  # the second has nothing to copy, and prints nothing
        HDF5Dataset(source, "x", stage=local)
    shown = capsys.readouterr().err
    assert shown.count("\n") == 1 and shown.endswith("18kB of 18kB\n")


SMALL_DISK = """
import os, subprocess, sys, warnings
from pathlib import Path
import h5py, numpy
import mpitrain as mt
from mpitrain.data import staging

def stage(*names):
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        dataset = mt.HDF5Dataset(names, "x", stage="disk")
        assert [dataset[0], dataset[-1]] == [0, ROWS[names[-1]] - 1]
    dataset.close()
    (warning,) = said
    sizes = [path.stat().st_size for path in Path("disk").glob("*/*/*")]
    assert sizes == [os.path.getsize("small")], sizes
    print(warning.message)

ROWS = {"small": 10_000, "medium": 80_000, "large": 200_000}
for name, rows in ROWS.items():
    with h5py.File(name, "w") as file:
        file["x"] = numpy.arange(rows)
os.mkdir("disk")
subprocess.run("mount -t tmpfs -o size=1m none disk".split(), check=True)
stage("large", "small")
# Another program takes the space after the copy has begun.
staging.BLOCK_NBYTES = 65536
staging.Progress.update = lambda *_: os.path.exists("disk/other") or Path("disk/other").write_bytes(
    bytes(600_000))
stage("medium")
subprocess.run("mount -o remount,bind,ro disk".split(), check=True)
stage("small", "medium")
"""


@pytest.mark.long
def test_a_full_or_read_only_disk_gives_one_warning_and_no_partial_file(tmp_path):
    probe = ["unshare", "-rm", "mount", "-t", "tmpfs", "none", tmp_path]
    if subprocess.run(probe, capture_output=True, check=False).returncode:
        assert "CI" not in os.environ
        pytest.skip("this user cannot mount a small file system")
    done = subprocess.run(
        ["unshare", "-rm", sys.executable, "-c", SMALL_DISK],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    too_large, filled, read_only = done.stdout.splitlines()
    assert "large' in place" in too_large and "1.0 MiB are free, 1.6 are needed" in too_large
    assert "No space left on device" in filled and "Read-only file system" in read_only
