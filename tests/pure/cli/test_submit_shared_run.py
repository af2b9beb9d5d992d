"""`mpitrain submit` with the key shared_run; bash runs its scripts with stand-ins for Slurm."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from patience import PATIENCE

from mpitrain import cli

pytest.importorskip("jinja2")
JOBS = Path(__file__).resolve().parents[3] / "jobs"
TASK = {
    "SLURM_JOB_ID": "9",
    "SLURM_ARRAY_JOB_ID": "7",
    "SLURM_ARRAY_TASK_ID": "1",
    "SLURM_JOB_NAME": "a",
    "SLURM_JOB_NUM_NODES": "2",
    "SLURM_NTASKS_PER_NODE": "1",
    "SLURM_CPUS_PER_TASK": "1",
    "SLURM_SUBMIT_DIR": ".",
}
STAND_INS = {
    "sbatch": "echo 7",
    "scancel": "",
    "scontrol": "",
    "python": "[[ $* != *train.py* ]] || { touch ${CREATES:-calls}; exit ${CODE:-0}; }",
}
CANCEL = "scancel --state=PENDING 7\n"


@pytest.fixture
def submit(tmp_path, monkeypatch, capsys):
    """Return a function that returns the command's exit code, output and errors."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    Path("train.py").touch()
    for name, text in STAND_INS.items():
        Path(name).write_text(f'#!/bin/bash\necho "{name} $*" >> calls\n{text}\n')
        Path(name).chmod(0o755)

    def submit(*words, **keys):
        program = ["train.py", "{shared_run}"]
        keys = {"name": "a", "python": "./python", "program": program, "shared_run": "big", **keys}
        Path("a.toml").write_text("".join(f"{k} = {json.dumps(v)}\n" for k, v in keys.items()))
        code = cli.main(["submit", "a.toml", "--site=generic-ethernet", f"--jobs={JOBS}", *words])
        return code, *capsys.readouterr()

    return submit


def run_task(script, **variables):
    """Return the script's exit code, its output, and the commands that it called."""
    Path("calls").write_text("")
    env = {"PATH": os.environ["PATH"], **TASK, **variables}
    done = subprocess.run(
        ["bash", "-c", script], env=env, text=True, capture_output=True, timeout=PATIENCE
    )
    return done.returncode, done.stdout, Path("calls").read_text()


@pytest.mark.parametrize(
    "given, meant",
    [("1", "0-0"), ("16", "0-15"), ("40%16", "0-39%16"), ("0-30:2", "0-30:2"), ("3,99", "3,99")],
)
def test_a_bare_number_counts_the_tasks(submit, given, meant):
    _, script, errors = submit("--print", "--array", given)
    assert f"#SBATCH --array={meant}\n" in script and not errors


def test_without_the_key_the_number_gets_a_note_and_the_placeholder_is_refused(submit):
    _, script, errors = submit("--print", "--array=8", shared_run="", program=["train.py"])
    assert "#SBATCH --array=8\n" in script and "is one task" in errors and "--array=0-7" in errors
    code, script, errors = submit("--print", shared_run="")
    assert code and not script and "{shared_run} has no value" in errors


@pytest.mark.parametrize(
    "option, path, message",
    [
        ("--array=17", "big", "--array=17%16"),
        ("--array=0-15,20", "big", "--array=0-15,20%16"),
        ("--array=99999999999%17", "big", "--array=99999999999%16"),
        ("--array=40%0", "big", "--array=40%16"),
        ("--array=0", "big", "at least 1"),
        ("--array=2", "big/{task}", "one path for all jobs"),
        ("--array=2", "big\0", "NUL"),
        ("--array=2", "train.py/big", "Not a directory"),
        ("--kind=scaling", "big", "cannot join"),
    ],
)
def test_a_mistake_submits_nothing(submit, option, path, message):
    code, _, errors = submit(option, shared_run=path)
    assert code == 2 and message in errors and not Path("calls").exists()


def test_older_templates_are_refused(submit):
    shutil.copytree(JOBS, "old")
    Path("old/parts/shared_run.sh.j2").write_text("")
    assert "copy the templates" in submit("--jobs=old")[2]


@pytest.mark.parametrize("name", ["finished", "stopped"])
@pytest.mark.parametrize(
    "option, expected", [("--array=2", CANCEL), ("--chain=2", ""), ("--site=local", "")]
)
def test_a_job_of_an_ended_run_launches_nothing(submit, name, option, expected):
    Path("big").mkdir()
    Path("big", name).touch()
    code, output, calls = run_task(submit("--print", option)[1])
    assert (code, calls) == (0, expected) and f"big is {name}; " in output


@pytest.mark.parametrize(
    "creates, code, expected",
    [("finished", 0, 0), ("finished", 1, 1), ("stopped", 75, 76), ("other", 75, 75)],
)
def test_a_task_that_sees_the_end_empties_the_queue(submit, creates, code, expected):
    Path("big").mkdir()
    script = submit("--print", "--array=2")[1]
    code, _, calls = run_task(script, CREATES=f"big/{creates}", CODE=str(code))
    assert code == expected
    assert (CANCEL not in calls) == ("scontrol requeue" in calls) == (creates == "other")


def test_only_variables_are_expanded_in_the_path(submit):
    text = 'it\'s a `b` $(c) "*" #? {{ d }}\n'
    script = submit("--print", shared_run=f"$SCRATCH/{text}")[1]
    assert f"train.py there/{text}\n" in run_task(script, SCRATCH="there")[2]


@pytest.mark.skipif(
    not shutil.which("shellcheck") and "CI" not in os.environ, reason="apt-get install shellcheck"
)
def test_shellcheck_accepts_the_script(submit):
    script = submit("--explain", "--array=2")[1]
    subprocess.run(["shellcheck", "--severity=warning", "-"], input=script, text=True, check=True)


def test_a_queued_run_stays_stopped_until_it_is_submitted_again(submit, monkeypatch):
    submit("--array=2")
    assert cli.main(["jobs", "stop", "big"]) == 0
    submit("--dry-run")
    submit("--kind=bench")
    assert Path("big/stopped").exists()
    monkeypatch.setenv("SCRATCH", ".")
    assert "removed big/stopped" in submit(shared_run="$SCRATCH/big")[1]
    assert not Path("big/stopped").exists()


def test_a_path_that_only_the_job_knows_is_not_created(submit):
    assert submit(shared_run="$SET_IN_THE_JOB/big")[0] == 0
    assert not list(Path().glob("*/big"))
