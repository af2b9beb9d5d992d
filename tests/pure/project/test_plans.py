"""The plans select by markers that exist, and the runner counts no empty suite as passed."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import plans
import pytest
import run

SUITES = [suite for plan in plans.PLANS.values() for stage in plan for suite in stage.suites]


def markers_in(pattern):
    files = [path for path in (plans.ROOT / "tests").glob(pattern) if str(path) != __file__]
    return {name for path in files for name in re.findall(r"pytest\.mark\.(\w+)", path.read_text())}


def test_every_suite_has_a_command_and_markers_that_tests_have():
    assert {suite.name for suite in SUITES} <= set(plans.COMMANDS)
    selected = {word for suite in SUITES for word in re.findall(r"\w+", suite.markers)}
    assert selected - {"and", "or", "not"} <= markers_in("**/*.py")


def test_ci_runs_the_tests_that_are_marked_long():
    folders = [path.name for path in (plans.ROOT / "tests").iterdir() if path.is_dir()]
    marked = {folder for folder in folders if {"long", "few"} & markers_in(f"{folder}/**/*.py")}
    long = [suite for stage in plans.CI for suite in stage.suites if plans.LONG in suite.markers]
    assert {"mpi" if suite.name == "2" else suite.name for suite in long} == marked
    for part in (*plans.SYSTEM_PARTS, plans.OTHER_COMMANDS):
        assert plans.Suite("system", f"{plans.LONG} and {part}") in long


def test_an_unknown_suite_is_refused_before_the_first_is_run(capsys):
    with pytest.raises(SystemExit, match="unknown suite 'systen': choose one of test, ci, all, "):
        run.main(["pure", "systen"])
    assert capsys.readouterr().out == ""


@pytest.mark.long
@pytest.mark.parametrize(
    "source, seconds, expected",
    [
        ("def test(): pass", 60, "=== 1 passed, 0 failed, 0 skipped"),
        ("def test(): assert False", 60, "FAILED (mine) test_it::test"),
        ("def test(): 1 / 0\ndef test_b(): os._exit(1)", 60, "::test\nE   ZeroDivisionError"),
        ("", 60, "FAILED (mine) exit code 5"),
        ("def test(): pytest.skip()", 60, "FAILED (mine) exit code 0 after 0 passed"),
        ("def test(): os._exit(0)", 60, "FAILED (mine) exit code 0 after 0 passed"),
        ("def test(): time.sleep(60)", 1, "FAILED (mine) it took more than 1 s"),
    ],
)
def test_a_suite_passes_only_if_its_tests_do(
    tmp_path, monkeypatch, capfd, source, seconds, expected
):
    (tmp_path / "test_it.py").write_text(f"import os, pytest, time\n{source}")
    monkeypatch.setattr(plans, "ROOT", tmp_path)
    monkeypatch.setattr(run, "REPORTS", tmp_path)
    monkeypatch.setitem(plans.COMMANDS, "mine", (seconds, "python -m pytest test_it.py"))
    shutil.copy(Path(plans.__file__).with_name("conftest.py"), tmp_path)
    assert run.main(["mine"]) == (not expected.startswith("=== 1 passed"))
    assert expected in capfd.readouterr().out


@pytest.mark.parametrize("passes", [True, False])
def test_a_run_has_its_own_temporary_directory_and_keeps_it_after_a_failure(tmp_path, passes):
    source = f"def test(tmp_path):\n    (tmp_path / 'log').touch()\n    assert {passes}"
    (tmp_path / "test_it.py").write_text(source)
    shutil.copy(Path(plans.__file__).with_name("conftest.py"), tmp_path)
    root = tmp_path / "root"
    root.mkdir()
    command = [sys.executable, "-m", "pytest", "test_it.py"]
    environ = dict(os.environ, TMPDIR=str(root))
    result = subprocess.run(command, cwd=tmp_path, env=environ, timeout=60)
    assert result.returncode == (0 if passes else 1)
    kept = [(folder / "test0/log").exists() for folder in root.iterdir()]
    assert kept == ([] if passes else [True])
