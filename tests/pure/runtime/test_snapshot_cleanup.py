"""What the launcher removes of node-local snapshots when a job ends."""

import os

from mpitrain.runtime import cleanup


def snapshots_of(root, job):
    path = root / f"mpitrain-snapshots-{os.geteuid()}-{job}-key-host"
    path.mkdir(mode=0o700, parents=True)
    (path / "step.h5").touch()
    return path


def test_only_the_private_directories_of_the_job_are_removed(tmp_path):
    a, b, c, d = (tmp_path / name for name in "abcd")
    own = [snapshots_of(a, "12"), snapshots_of(b, "12")]
    kept = [snapshots_of(a, "123"), snapshots_of(c, "12"), snapshots_of(tmp_path, "12")]
    kept[1].chmod(0o777)
    d.mkdir()
    (d / kept[2].name).symlink_to(kept[2])
    cleanup.record_snapshot_roots(tmp_path, "12", [str(a), str(tmp_path / "another node's")])
    cleanup.record_snapshot_roots(tmp_path, "12", map(str, [b, c, d]))
    cleanup.remove_snapshots(tmp_path, "123")
    cleanup.remove_snapshots(tmp_path, "12")
    assert not any(path.exists() for path in own)
    assert all((path / "step.h5").exists() for path in kept)


def test_a_list_that_others_can_write_is_ignored(tmp_path):
    own = snapshots_of(tmp_path, "12")
    cleanup.record_snapshot_roots(tmp_path, "12", [str(tmp_path)])
    (tmp_path / cleanup.SNAPSHOT_ROOTS).chmod(0o666)
    cleanup.remove_snapshots(tmp_path, "12")
    assert own.exists()
