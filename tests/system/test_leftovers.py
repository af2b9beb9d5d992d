"""A job whose ranks are killed leaves no file on the node, and takes none of another job's."""

import json
import os
import time
from pathlib import Path

import pytest
from launched import PROGRAMS

from mpitrain.cli.launcher import main, tree
from mpitrain.runtime import cleanup


@pytest.fixture
def others(tmp_path):
    """Files such as another job of this user has."""
    (tmp_path / "tmp" / "pymp-other").mkdir(parents=True)
    files = [Path("/dev/shm", f"{name}-{os.getpid()}") for name in ("mpich_shm", "sem.mp-other")]
    for file in files:
        file.touch()
    yield [tmp_path / "tmp" / "pymp-other", *files]
    for file in files:
        file.unlink(missing_ok=True)


@pytest.mark.long
def test_what_killed_ranks_share_is_removed_and_nothing_else(run_launch, tmp_path, others):
    ended = run_launch(2, "leaves.py", variables={"TMPDIR": str(tmp_path / "tmp")})
    lines = [(tmp_path / "run" / f"shares.{rank}").read_text() for rank in range(2)]
    shared = {path for line in lines for path in line.split()}
    assert ended.code == 137, ended
    assert len([path for path in shared if "/sem." in path]) == 6 and len(shared) > 6
    assert not [path for path in shared if os.path.exists(path)]
    assert [path for path in others if path.exists()] == others
    assert os.listdir(tmp_path / "tmp") == ["pymp-other"]


@pytest.mark.long
def test_what_ranks_share_is_removed_though_they_take_long_to_vanish(monkeypatch, tmp_path):
    """Here for 3 s after they were killed."""
    killed, kill, members = [], tree.kill, tree.members
    nobody = 1 << 23  # above every process id of Linux
    monkeypatch.setattr(tree, "kill", lambda pids: (killed.append(time.monotonic()), kill(pids)))
    monkeypatch.setattr(
        tree,
        "members",
        lambda name: (
            members(name) or ([nobody] if killed and time.monotonic() < killed[-1] + 3 else [])
        ),
    )
    assert main.main(["-n", "2", "--run-dir", str(tmp_path), str(PROGRAMS / "leaves.py")]) == 137
    shared = "".join((tmp_path / f"shares.{rank}").read_text() for rank in range(2)).split()
    assert not [path for path in shared if os.path.exists(path)]


@pytest.mark.long
def test_a_rank_with_workers_is_known_as_killed_though_it_is_gone_at_once(monkeypatch, tmp_path):
    monkeypatch.setattr(tree, "exit_status", lambda pid: None)
    assert main.main(["-n", "2", "--run-dir", str(tmp_path), str(PROGRAMS / "leaves.py")]) == 137


@pytest.mark.parametrize(
    "change, removed",
    [
        ("none", {"pymp-own", "shared"}),
        ("inode", {"pymp-own"}),
        ("ended", set()),
        ("launch", set()),
        ("mode", set()),
        ("mapped id", {"pymp-own", "shared"}),
        ("not shared memory", {"pymp-own"}),
        pytest.param("owner", set(), marks=pytest.mark.skipif(os.geteuid(), reason="needs root")),
    ],
)
def test_only_what_a_rank_of_this_launch_has_listed_is_removed(
    tmp_path, monkeypatch, change, removed
):
    names = {"pymp-own", "results", "pymp-link", "shared"}
    for name in ("pymp-own", "results"):
        (tmp_path / name).mkdir(0o700)
    (tmp_path / "pymp-link").symlink_to("results")
    (tmp_path / "shared").touch()
    os.mkfifo(tmp_path / "made.1")
    monkeypatch.setattr("multiprocessing.util.get_temp_dir", lambda: str(tmp_path / "pymp-own"))
    cleanup.record(str(tmp_path), 0, "another" if change == "launch" else "this")
    listing = tmp_path / "made.0"
    inode = (tmp_path / "shared").stat().st_ino + (change == "inode")
    files = {str(tmp_path / name): inode * (name == "shared") for name in names}
    listing.write_text(json.dumps(json.loads(listing.read_text()) | {"files": files}))
    if change == "mode":
        listing.chmod(0o664)
    if change != "not shared memory":
        monkeypatch.setattr(cleanup, "SHARED", str(tmp_path))
    if change == "owner":
        os.chown(listing, 4321, -1)
    if change == "mapped id":  # as on NFS with root_squash
        monkeypatch.setattr(os, "geteuid", lambda: listing.stat().st_uid + 1)
    cleanup.remove(tmp_path, "this", ended={0} if change == "ended" else ())
    assert names - set(os.listdir(tmp_path)) == removed
