"""With no space left in its run directory, a launch still tells how the program has ended."""

import os
import subprocess

import pytest
from launched import COMMAND, execute

# The launcher and its ranks get a disk of their own, which is full before they start.
FULL = 'mount -t tmpfs -o size=64k none disk && { cat /dev/zero > disk/fill; exec "$@"; }'


@pytest.mark.long
@pytest.mark.parametrize(
    "line, code, said",
    [
        ("raise RuntimeError('the cause ' + 'x' * 2000)", 1, "rank 1 of 3 on "),
        ("pass", 0, "the outcome is done"),
        ("sys.exit(75)", 75, "the outcome is requeue"),
        pytest.param("sys.exit(3)", 3, "the outcome is failed", marks=pytest.mark.long),
    ],
    ids=["exception", "done", "requeue", "exit code"],
)
def test_the_cause_and_the_exit_code_are_true(environ, tmp_path, line, code, said):
    if subprocess.run(["unshare", "-rm", "true"]).returncode and "CI" not in os.environ:
        pytest.skip("this user cannot mount a small file system")
    (tmp_path / "disk").mkdir()
    (tmp_path / "a.py").write_text(f"import os, sys\nif os.environ['RANK'] == '1':\n    {line}\n")
    launch = [*COMMAND, "launch", "-n", "3", "--run-dir", "disk/run", "a.py"]
    ended = execute(
        "unshare", "-rm", "sh", "-c", FULL, "sh", *launch, cwd=tmp_path, environ=environ
    )
    assert ended.returncode == code and said in ended.stderr, ended.stderr
    assert "no space is left" in ended.stderr and "not written" not in ended.stderr
    assert ("raise" in line) == ("x" * 500 in ended.stderr and "a.py" in ended.stderr)
