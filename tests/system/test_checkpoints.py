"""Checkpoints of jobs that end badly: real processes, a real MPI, a real SIGKILL."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from launched import COMMAND, PROGRAMS, execute, mpitrain, until

from mpitrain.checkpoint.reading.verify import verify_file

pytestmark = pytest.mark.restarts


def saves(environ, directory, mode, *arguments, ranks=3):
    """Run programs/saves.py to its end."""
    return mpitrain(
        "launch", "-n", ranks, PROGRAMS / "saves.py", directory, mode, *arguments, environ=environ
    )


def names(directory):
    return sorted(name for name in os.listdir(directory) if name.startswith((".tmp", "step")))


@pytest.mark.long
@pytest.mark.parametrize(
    "mode, rank, count",
    [
        ("shared", 0, 9),
        ("sharded", 1, 2),
        *(
            pytest.param(*case, marks=pytest.mark.rare)
            for case in (("shared", 1, 1), ("shared", 2, 2), ("sharded", 0, 4))
        ),
    ],
)
def test_a_rank_killed_in_mid_save_costs_only_that_save(environ, tmp_path, mode, rank, count):
    directory = tmp_path / "saved"
    killed = saves(environ, directory, mode, "kill", rank, count)
    assert killed.returncode != 0
    assert f"rank {rank} of 3" in killed.stderr.splitlines()[-1]
    left = names(directory)
    assert len(left) == 2 and left[0].startswith(".tmp-") and left[1] == "step-00000001.h5"
    gone_on = saves(environ, directory, mode, "go_on", ranks=1)  # on other ranks, too
    assert "loaded 1 1 [1.0]" in gone_on.stdout, gone_on
    assert names(directory) == ["step-00000001.h5", "step-00000002.h5"]  # what was left is swept


@pytest.mark.long
def test_a_save_in_the_background_outlives_the_job_that_failed(environ, tmp_path):
    """`mpitrain launch` ends all processes of a job, but not those that write."""
    ended = mpitrain("launch", "-n", 2, PROGRAMS / "left_saving.py", tmp_path, environ=environ)
    assert "ValueError: a bad batch" in ended.stderr
    until(lambda: names(tmp_path) == ["step-00000001.h5"], lambda: names(tmp_path))
    mpitrain("ckpt", "verify", "--full", tmp_path, environ=environ, code=0)


@pytest.mark.long
@pytest.mark.parametrize("end, ranks", [("stop", 2), ("close", 1)])
def test_a_launch_keeps_an_unsaved_snapshot_and_the_next_resumes(environ, tmp_path, end, ranks):
    program = PROGRAMS / "unsaved_snapshot.py"
    command = "launch", "-n", ranks, "--run-dir", tmp_path / "run", program, tmp_path
    (tmp_path / "full").touch()
    failed = mpitrain(*command, end, environ=environ, code=1)
    (kept,) = (tmp_path / "local").iterdir()
    assert "no space left" in failed.stderr and str(kept) in failed.stderr
    assert (tmp_path / "run" / "outcome").read_text().startswith("failed")
    (tmp_path / "full").unlink()
    assert "loaded 20" in mpitrain(*command, "exit", environ=environ, code=0).stdout
    assert names(tmp_path / "shared") == ["step-00000020.h5"]
    assert not os.listdir(tmp_path / "local")


@pytest.mark.long
def test_an_exit_with_an_unsaved_snapshot_fails_and_names_a_command(environ, tmp_path):
    (tmp_path / "full").touch()
    command = [sys.executable, PROGRAMS / "unsaved_snapshot.py", tmp_path, "exit"]
    failed = execute(*command, environ=environ)
    assert failed.returncode == 1 and "exit handlers ran" in failed.stdout
    mpitrain(*shlex.split(re.search("`mpitrain (.*)`", failed.stderr)[1]), environ=environ, code=0)
    assert verify_file(str(tmp_path / "shared" / "step-00000020.h5")).step == 20


@pytest.mark.long
def test_a_directory_that_cannot_be_written_loads_and_names_the_path(environ, tmp_path):
    if subprocess.run(["unshare", "-rm", "true"]).returncode and "CI" not in os.environ:
        pytest.skip("this user cannot mount a small file system")
    command = ["unshare", "-rm", sys.executable, PROGRAMS / "unwritable.py", tmp_path]
    done = execute(*command, environ=environ)
    assert done.returncode == 0 and "history.jsonl" not in done.stderr, done.stderr
    assert done.stderr.count("out' is not written: [Errno 28] No space left on device\n") == 2


@pytest.mark.long
def test_a_disk_that_takes_no_more_costs_only_that_save(tmp_path):
    program = Path(__file__).parent / "programs" / "small_disk.py"
    mounting = subprocess.run(
        ["unshare", "-rm", "mount", "-t", "tmpfs", "none", str(tmp_path)],
        capture_output=True,
        check=False,
    )
    if mounting.returncode and "CI" not in os.environ:
        pytest.skip("this user cannot mount a small file system")
    done = execute("unshare", "-rm", sys.executable, str(program), str(tmp_path))
    assert done.returncode == 0, done.stderr
    _, *told = re.split(r"^(statvfs|reserve|write|readonly)$", done.stdout, flags=re.MULTILINE)
    told = dict(zip(told[::2], told[1::2], strict=True))
    assert f"and {tmp_path} has" in told["statvfs"]
    assert "no space left on device" in told["reserve"]
    assert "no space left on device" in told["write"]
    assert "cannot be written: read-only file system" in told["readonly"]


@pytest.mark.rare
def test_bench_ckpt_times_every_way_beside_its_peers_and_leaves_nothing(environ, tmp_path):
    ended = mpitrain(
        *shlex.split("bench ckpt -n 2 --mib 24 --tensors 3 --rounds 2 --peers dcp,torch_save"),
        "--directory",
        tmp_path / "bench",
        environ=environ,
        code=0,
    )
    rows = {line.split()[0]: line.split() for line in ended.stdout.splitlines() if line.strip()}
    writes = {"raw_write", "save", "sharded", "dcp_save", "torch_save"}
    reads = {"raw_read", "load", "unverified", "dcp_load", "torch_load"}
    assert writes | reads | {"copy", "async"} <= set(rows)
    for name in writes | reads:
        assert 0 < float(rows[name][2]) <= float(rows[name][1]) <= float(rows[name][3])
    assert all(rows[name][-1] == "raw_write" for name in writes - {"raw_write"})
    assert not (tmp_path / "bench").exists()


@pytest.mark.long
@pytest.mark.rare
@pytest.mark.parametrize(
    "launcher",
    [
        [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"],
        [*COMMAND, "launch", "-n", "2"],
    ],
    ids=["torchrun", "launch"],
)
def test_ranks_of_gloo_find_each_other_and_hold_only_their_shards(environ, tmp_path, launcher):
    mib, command = 512, [*launcher, PROGRAMS / "sharded_state.py", tmp_path]
    ended = execute(*command, str(mib), environ=environ)
    assert ended.returncode == 0, ended.stderr
    torchrun = "--standalone" in launcher
    for name, size in {"group": 2, "one writer": 2, **({"alone": 1} if torchrun else {})}.items():
        assert verify_file(str(tmp_path / name / "step-00000001.h5")).world_size == size
    for rank in range(2):  # a whole tensor has mib / 4, and so has a rank's new momentum
        peaks = json.loads((tmp_path / f"peaks{rank}.json").read_text())
        assert peaks["save one writer"] < mib / 4
        assert peaks["load one writer"] < mib / 4 + mib / 8
