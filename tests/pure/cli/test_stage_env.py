"""The parts of `--stage-env` that need no MPI."""

import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest
import small_venv

from mpitrain.cli.launcher import remote
from mpitrain.cli.launcher.stage_env import archive, copies, step
from mpitrain.cli.launcher.stage_env.archive import FileEntry
from mpitrain.errors import UsageError

LARGE = bytes(range(251)) * 1000


@pytest.fixture
def env(tmp_path):
    env = tmp_path / "env"
    (env / "lib" / "__pycache__").mkdir(parents=True)
    (env / "lib" / "__pycache__" / "a.pyc").write_bytes(b"old")
    (env / "lib" / "large").write_bytes(LARGE)
    (env / "lib" / os.fsdecode(b"empty \xff\n")).touch()
    return env


def version(env):
    return archive.digest(archive.scan(str(env)))


def stage(env):
    copy = copies.place(str(env.parent / "local"), str(env), version(env))
    copies.prepare(copy)
    with copies.partial(copy, 0) as partial:
        unpacker = archive.Unpacker(str(partial))
        for batch in archive.pack(str(env), archive.scan(str(env)), str(copy)):
            assert sum(len(data) for _, data in batch) <= 2 * archive.BATCH_NBYTES
            unpacker.write(batch)
        copies.commit(partial, unpacker.files, copy)
    return copy


def test_a_copy_is_private_and_equal_and_its_links_avoid_the_original(env, tmp_path, monkeypatch):
    monkeypatch.setattr(archive, "BATCH_NBYTES", 10_000)
    (tmp_path / "alias").symlink_to(env)
    (tmp_path / "outside").touch()
    links = {"a": "large", "b": env / "lib/large", "c": "../../alias/lib/a", "d": "../../outside"}
    for name, target in links.items():
        (env / "lib" / name).symlink_to(target)
    copy = stage(env)
    subprocess.run(["diff", "-r", env / "lib", copy / "lib"], check=True)
    assert {(copy / "lib" / name).resolve() for name in "abc"} == {copy / "lib/large"}
    assert (copy / "lib/large").stat().st_mtime_ns == (env / "lib/large").stat().st_mtime_ns
    assert stat.S_IMODE(copy.parents[1].stat().st_mode) == 0o700
    assert (copy / "lib/d").readlink() == tmp_path / "outside"


@pytest.mark.parametrize("name", ["../x", "{}/x", "..", "up/x", "up/../x", "link", "d/../../x"])
def test_no_member_is_written_outside(tmp_path, name):
    (root := tmp_path / "root").mkdir()
    members = [
        FileEntry("d", stat.S_IFDIR),
        FileEntry("up", stat.S_IFLNK, target=".."),
        FileEntry("link", stat.S_IFLNK, target="../x"),
        FileEntry(name.format(tmp_path), stat.S_IFREG),
    ]
    with pytest.raises(OSError, match=r"not a path inside|File exists"):
        archive.Unpacker(str(root)).write([(member, b"x") for member in members])
    assert list(tmp_path.iterdir()) == [root]


def test_only_bytecode_may_change_during_and_after_the_copy(env):
    members = list(archive.scan(str(env)))
    (env / "lib/__pycache__/a.pyc").write_bytes(b"newer")
    (batch,) = archive.pack(str(env), members, "/copy")
    assert b"".join(data for _, data in batch) == b"newer" + LARGE
    assert version(env) == archive.digest(members)
    (env / "lib/large").write_bytes(b"other")
    assert version(env) != archive.digest(members)
    with pytest.raises(OSError, match="is being changed"):
        list(archive.pack(str(env), members, "/copy"))


@pytest.mark.parametrize("damage", ["removed", "truncated", "rebooted"])
def test_a_damaged_copy_is_replaced(env, monkeypatch, damage):
    copy = stage(env)
    if damage == "removed":
        (copy / "lib/large").unlink()
    elif damage == "truncated":
        os.truncate(copy / "lib/large", 5)
    else:
        monkeypatch.setattr(copies, "BOOT_ID", Path(__file__))
    assert not copies.is_valid(copy)
    assert stage(env) == copy and copies.is_valid(copy)
    assert (copy / "lib/large").read_bytes() == LARGE


def test_a_faster_job_keeps_its_copy_and_a_killed_one_leaves_nothing(env):
    copy = stage(env)
    inode = copy.stat().st_ino
    copy.parent.with_name("other-partial-killed").mkdir()
    (copy / "lib/cache").touch()
    assert stage(env).stat().st_ino == inode
    assert not copies.remove_unused(copy)
    assert list(copy.parents[1].iterdir()) == [copy.parent]


def test_unused_copies_of_other_environments_go_only_if_space_is_short(env):
    unused, used = stage(env), stage(env / "lib")
    copies.hold(used)
    new = unused.parents[1] / "new-version" / "env"
    copies.remove_unused(new)
    assert unused.exists()
    with pytest.raises(OSError, match="no space left"), copies.partial(new, 1 << 60):
        pass
    assert [path.exists() for path in (unused, used)] == [False, True]


def test_scripts_and_pth_files_refer_to_the_copy_or_keep_their_outside_target(env, tmp_path):
    (env / "bin").mkdir()
    (env / "lib/site-packages").mkdir()
    (tmp_path / "python").symlink_to(env / "bin/python")  # as in a venv based on this one
    cases = {
        "bin/own": (f"#!{env}/bin/python3 -u\nx", "#!/copy/bin/python3 -u\nx"),
        "bin/other": (f"#!{tmp_path}/python\nx", f"#!{tmp_path}/python\nx"),
        "lib/site-packages/a.pth": (
            f"import a\n# b\n{env}/src\r\n../../../c d",
            f"import a\n# b\n../../src\r\n{tmp_path}/c d",
        ),
    }
    for name, (text, _) in cases.items():
        (env / name).write_text(text)
    (batch,) = archive.pack(str(env), archive.scan(str(env)), "/copy")
    found = {member.name: data.decode() for member, data in batch if member.name in cases}
    assert found == {name: expected for name, (_, expected) in cases.items()}


@pytest.mark.parametrize("is_damaged", [False, True], ids=["vanished", "damaged"])
def test_a_rank_whose_copy_is_lost_says_so_and_runs_with_its_variables(tmp_path, is_damaged):
    copy = tmp_path / "version" / "env"
    if is_damaged:
        small_venv.create(copy)
    variables = {"a.b": "$it's", "BASH_FUNC_module%%": "() { :; }"}
    program = [sys.executable, "-m", "mpitrain.start", "--", "printenv", *variables]
    argv = step.from_copy(copy, program)
    done = subprocess.run(argv, env=os.environ | variables, capture_output=True, text=True)
    assert done.stdout.splitlines() == list(variables.values())
    assert "is lost; using" in done.stderr


@pytest.mark.parametrize(
    "script, seconds, cause",
    [
        ("exec sleep 60", 0.1, "no progress"),
        ("echo error: x; echo see the FAQ", 60, "error: x"),
        (r"printf '%s\n' hello ---- It cannot start ----", 60, "It cannot start;"),
        (r"printf '%s\n' ---- a warning ---- hello killed", 60, "killed;"),
    ],
)
def test_a_broadcast_that_hangs_or_fails_gives_a_warning(
    monkeypatch, capfd, script, seconds, cause
):
    monkeypatch.setattr(step.local_disk, "STALL_SECONDS", seconds)
    monkeypatch.setattr(remote, "EXIT_SECONDS", 0.01)
    broken = remote.JobStep(["sh", "-c", script], dict(os.environ), {})
    assert step.stage("/local", lambda _: broken, lambda: False) is None
    assert f"staging to '/local' failed: {cause}" in capfd.readouterr().err


@pytest.mark.parametrize("text", ["", "$TMPDIR", "/a:b", "/a\nb", f"{sys.prefix}/copies"])
def test_an_unusable_directory_is_refused(text):
    with pytest.raises(UsageError, match="--stage-env="):
        step.check_directory(text)


def test_a_base_interpreter_is_staged_only_if_it_is_a_conda_environment(env, monkeypatch):
    monkeypatch.setattr(sys, "prefix", str(env))
    monkeypatch.setattr(sys, "base_prefix", str(env))
    with pytest.raises(UsageError, match="not in a venv or conda"):
        step.check_directory("/local")
    (env / "conda-meta").mkdir()
    assert step.check_directory("/local") == "/local"
