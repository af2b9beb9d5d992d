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
from selection import Case, find_unselected

SUITES = [suite for plan in plans.PLANS.values() for stage in plan for suite in stage.suites]


def markers_in(pattern):
    files = [path for path in (plans.ROOT / "tests").glob(pattern) if str(path) != __file__]
    return {name for path in files for name in re.findall(r"pytest\.mark\.(\w+)", path.read_text())}


def test_every_suite_has_a_command_and_markers_that_tests_have():
    assert {suite.name for suite in SUITES} <= set(plans.COMMANDS)
    selected = {word for suite in SUITES for word in re.findall(r"\w+", suite.markers)}
    assert selected - {"and", "or", "not", "by_nccl"} <= markers_in("**/*.py")


@pytest.mark.parametrize(
    "case, is_run",
    [
        (Case("tests/pure/test_a.py::test", set()), True),
        (Case("tests/system/test_a.py::test", {"long", "restarts"}), True),
        (Case("tests/new/test_a.py::test", set()), False),
        (Case("tests/new/test_a.py::test", {"rare"}), True),
        (Case("tests/mpi/test_a.py::test", {"many_ranks"}, min_size=3), True),
        (Case("tests/mpi/test_a.py::test", {"many_ranks"}, min_size=4), False),
        (Case("tests/gpu/cuda/test_a.py::test[by_gates]", set()), False),
    ],
)
def test_a_test_that_ci_does_not_run_is_found(case, is_run):
    assert (not find_unselected([case])) == is_run


@pytest.mark.long
def test_few_keeps_each_setting_that_the_guide_recommends_in_ci(tmp_path, monkeypatch):
    guide = (plans.ROOT / "docs" / "guide.md").read_text()
    settings = re.findall(r"(?m)^\| \[?`(\w+=.+?)`", guide.partition("## Go faster")[2])
    cases = ["", "", "compressor='top_k'", *settings]
    (tmp_path / "test_it.py").write_text(
        "import mpitrain as mt, pytest\n"
        "@pytest.mark.few(100)\n"
        f"@pytest.mark.parametrize('options', [{', '.join(f'dict({x})' for x in cases)}])\n"
        "def test(options): pass"
    )
    shutil.copy(Path(plans.__file__).with_name("conftest.py"), tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(plans.__file__).with_name("support")))

    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "rare", "test_it.py"]
    rare = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=100)

    assert len(settings) >= 3
    assert re.findall(r"::test\[(.*)\]", rare) == ["options2"]


def test_the_hosted_workflow_leaves_out_only_the_suites_that_need_a_debian_machine():
    workflow = (plans.ROOT / ".github" / "workflows" / "ci.yml").read_text()
    jobs = re.search(r"plan: \[(.*)\]", workflow)[1].split(", ")
    hosted = [suite for job in jobs for stage in plans.PLANS[job] for suite in stage.suites]
    left_out = {suite for stage in plans.CI for suite in stage.suites} - set(hosted)
    assert {suite.name for suite in left_out} == {"cluster", "slurm", "rdma"}
    assert len(hosted) == len(set(hosted))
    commands = re.findall(r"run: make (.*)", workflow)
    assert {"--jobs=2 check", "test MPI=${{ matrix.mpi }}", "test-newest"} <= set(commands)
    assert "test SUITES=${{ matrix.plan }}" in commands


@pytest.mark.parametrize("failing, goes_on", [("check", False), ("test", True)])
def test_ci_stops_after_a_failed_check_but_not_after_failed_tests(tmp_path, failing, goes_on):
    shutil.copytree(plans.ROOT / ".ci", tmp_path / ".ci")
    for name in "bin/make", "tests/install.sh", ".venv/bin/python", ".venv-openmpi/bin/python":
        tool = tmp_path / name
        tool.parent.mkdir(parents=True)
        tool.write_text(f'#!/bin/bash\necho "${{0##*/}} $*" >> calls\n[[ ${{!#}} != {failing} ]]\n')
        tool.chmod(0o755)
    environ = dict(os.environ, PATH=f"{tmp_path}/bin:{os.environ['PATH']}", CI_OWN_SHM="yes")

    done = subprocess.run([tmp_path / ".ci/run"], env=environ, capture_output=True, timeout=60)

    calls = (tmp_path / "calls").read_text().splitlines()
    assert done.returncode == 1 and b" failed in " in done.stdout
    assert calls.count("make --jobs=2 check") == 1
    assert ("make test" in calls) == ("python tests/run.py ci" in calls) == goes_on


@pytest.fixture
def script_suites(tmp_path, monkeypatch):
    """Return a function that makes a suite of shell code for each name."""
    monkeypatch.setattr(plans, "ROOT", tmp_path)
    monkeypatch.setattr(run, "REPORTS", tmp_path)

    def make(ranks, **scripts):
        for name, code in scripts.items():
            (tmp_path / name).write_text(code)
            monkeypatch.setitem(plans.COMMANDS, name, plans.Command(60, ranks, f"sh {name}"))
        return map(plans.Suite, scripts)

    return make


def test_a_stage_runs_suites_together_only_within_its_ranks(script_suites, monkeypatch):
    first, second = script_suites(
        2, a="until test -e c.ran; do :; done; touch a.ran", b="cat a.ran"
    )
    stage = plans.Stage(first, second, *script_suites(1, c="touch c.ran"), ranks=3)
    monkeypatch.setitem(plans.PLANS, "mine", [stage])
    assert run.main(["mine"]) == 0


def test_a_suite_runs_beside_others_that_still_run_one_at_a_time(script_suites, monkeypatch):
    first, second, beside = script_suites(
        2,
        a="until test -e c.began; do :; done; touch a.ran",
        b="mv a.ran b.ran",
        c="touch c.began; until test -e b.ran; do :; done",
    )
    stage = plans.Stage(first, second, beside=[beside], ranks=1)
    monkeypatch.setitem(plans.PLANS, "mine", [stage])
    assert run.main(["mine"]) == 0


@pytest.mark.long
def test_the_limit_of_the_run_fails_the_suites_that_have_not_ended(
    script_suites, monkeypatch, capfd
):
    passes, hangs, waits = script_suites(4, passes="true", hangs="sleep 60", waits="true")
    monkeypatch.setitem(plans.PLANS, "mine", [plans.Stage(passes, hangs), plans.Stage(waits)])
    monkeypatch.setenv("TEST_SECONDS", "4")
    assert run.main(["mine"]) == 1
    output = capfd.readouterr().out
    assert output.count("has used up its TEST_SECONDS") == 2 and "=== 1 passed, 2 failed" in output
    assert re.search(r"the slowest suites\n(.*\n)? +[\d.]+ s  hangs\n", output)


def test_an_unknown_suite_is_refused_before_the_first_is_run(capsys):
    with pytest.raises(SystemExit, match="unknown suite 'systen': choose one of test, ci, "):
        run.main(["pure", "systen"])
    assert capsys.readouterr().out == ""


@pytest.mark.long
@pytest.mark.parametrize(
    "source, seconds, expected",
    [
        ("def test(): pass", 60, "s  test_it::test\n=== 1 passed, 0 failed, 0 skipped"),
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
    command = plans.Command(seconds, 1, "python -m pytest test_it.py")
    monkeypatch.setitem(plans.COMMANDS, "mine", command)
    shutil.copy(Path(plans.__file__).with_name("conftest.py"), tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(plans.__file__).with_name("support")))
    assert run.main(["mine"]) == ("=== 1 passed" not in expected)
    assert expected in capfd.readouterr().out


@pytest.mark.parametrize("passes", [True, False])
def test_a_run_has_its_own_temporary_directory_and_keeps_it_after_a_failure(
    tmp_path, monkeypatch, passes
):
    source = f"def test(tmp_path):\n    (tmp_path / 'log').touch()\n    assert {passes}"
    (tmp_path / "test_it.py").write_text(source)
    shutil.copy(Path(plans.__file__).with_name("conftest.py"), tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(plans.__file__).with_name("support")))
    root = tmp_path / "root"
    root.mkdir()
    command = [sys.executable, "-m", "pytest", "test_it.py"]
    environ = dict(os.environ, TMPDIR=str(root))
    result = subprocess.run(command, cwd=tmp_path, env=environ, timeout=60)
    assert result.returncode == (0 if passes else 1)
    kept = [(folder / "test0/log").exists() for folder in root.iterdir()]
    assert kept == ([] if passes else [True])
