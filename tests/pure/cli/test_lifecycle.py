"""The launcher and every batch template follow each row of the table of a run's states."""

import os
import re
import signal
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from mpitrain.cli.launcher import jobs, verdict
from mpitrain.cli.launcher.job import Job
from mpitrain.cli.submit.main import main as submit
from mpitrain.runtime import records
from mpitrain.runtime.cause import Cause
from mpitrain.runtime.preemption import lifecycle as life
from mpitrain.runtime.preemption import outcome

JOBS = Path(__file__).resolve().parents[3] / "jobs"
ROWS = [(state, *row) for state, rows in life.TRANSITIONS.items() for row in rows.items()]
TEMPLATES = {
    "train": "--site generic-ethernet",
    "chain": "--site generic-ethernet --kind chain",
    "apptainer": "--site generic-ethernet --kind apptainer",
    "pbs": "--site generic-pbs",
    "pbs-chain": "--site generic-pbs --kind chain",
    "lsf": "--site generic-lsf",
    "local": "--site local",
}
SLURM = ("train", "chain", "apptainer")
ENTER = {
    life.RUNNING: "",
    life.WARNED: "printf 'requeue\\nwarned\\n' > run/stop",
    life.STOPPING: "touch run/stop",
    **{state: f"printf '{state}\\nbefore\\n' > run/outcome" for state in outcome.CODES},
}
OBSERVE = "until [[ -e handled ]]; do sleep 0.01; done; mkdir seen; cp run/stop seen"
CANCEL = "echo JobState=COMPLETING Restarts=0 > shown; kill -TERM $PPID"
PREEMPT = "echo JobState=RUNNING Restarts=0 PreemptTime=2026 > shown"
# What the ranks do, without a launcher that would correct their outcome.
EVENTS = {
    life.STOP_REQUEST: f"{CANCEL}; {OBSERVE}",
    life.WARNING: f"kill -USR1 $PPID; {OBSERVE}",
    life.PREEMPTION: f"{PREEMPT}; exit 1",
    life.FINISH: "exit 0",
    life.EARLY_EXIT: "echo requeue > run/outcome; exit 75",
    life.LOSS: "exit 137",
    life.EXCEPTION: "exit 1",
    life.DIVERGENCE: f"{PREEMPT}; echo diverged > run/outcome; exit 1",
    life.NO_PROGRESS: "printf '5\\n5\\n5\\n' > run/starts; exit 137",
}
RANKS = """[[ $3 != jobs && $3 != preflight ]] || exit 0
[[ ! -e launched ]] || { touch requeued; exit 0; }
touch launched run/starts
. ./event"""
COMMANDS = {
    "python": RANKS,
    "srun": RANKS,
    "scontrol": "case $1 in show) cat shown ;; requeue) touch requeued ;; esac",
    "qsub": "touch requeued; echo 8",
}


def applies(template, state, event):
    """Return whether a template can meet this row at all."""
    return {
        life.PREEMPTION: template in SLURM,
        life.EXIT_ERROR: False,  # a rank records it
        life.DIVERGENCE: state == life.WARNED,  # in any state, it replaces the file
        life.WARNING: template in (*SLURM, "lsf"),
        life.RESTART: template != "local",  # whose loop the other rows cover
        life.SUBMISSION: "chain" not in template,  # a link cannot tell that it is the first
        life.STOP_REQUEST: template != "local" or state != life.REQUEUE,
    }.get(event, True)


@pytest.fixture
def run_script(tmp_path, monkeypatch, capsys):
    """Return a function that runs a template as job 7, whose ranks are the shell code `event`."""
    monkeypatch.chdir(tmp_path)
    for name, code in COMMANDS.items():
        Path(name).write_text(f"#!/bin/bash\n{code}\n")
        Path(name).chmod(0o755)
    Path("run").mkdir()
    Path("nodes").write_text("node1\n")
    Path("run.toml").write_text(
        'name = "a"\nprogram = ["a.py"]\npython = "./python"\nrun_dir = "run"\n'
    )
    environ = {"PATH": f"{tmp_path}:/bin:/usr/bin", "PBS_NODEFILE": "nodes"}
    environ |= dict.fromkeys(["SLURM_SUBMIT_DIR", "PBS_O_WORKDIR", "LS_SUBCWD"], str(tmp_path))
    environ |= dict.fromkeys(["SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID"], "7")
    environ |= dict.fromkeys(["SLURM_JOB_NUM_NODES", "SLURM_NTASKS_PER_NODE"], "1")
    environ |= dict.fromkeys(["SLURM_CPUS_PER_TASK", "LSB_DJOB_NUMPROC"], "1")

    def run(template, event, before="", restarted=False):
        assert submit(["run.toml", *TEMPLATES[template].split(), "--print", f"--jobs={JOBS}"]) == 0
        script = capsys.readouterr().out
        Path("script").write_text(re.sub(r"(?m)^trap '(.*)'", r"trap '\1; touch handled'", script))
        Path("event").write_text(event)
        Path("run/batch-job").write_text("7\n" if restarted else "6\n")
        Path("shown").write_text(f"JobState=RUNNING Restarts={restarted:d}\n")
        subprocess.run(["bash", "-c", before], check=True, timeout=60)
        variables = environ | {"SLURM_RESTART_COUNT": "1"} if restarted else environ
        return subprocess.run(["bash", "script"], env=variables, timeout=60).returncode

    return run


def state_after(template, code):
    """Return the state in which a script has left the run, judged by what it did."""
    if Path("requeued").exists() or (code == 75 and template in ("chain", "pbs-chain", "lsf")):
        return life.REQUEUE
    state = {0: life.DONE, 76: life.STOP, 1: life.FAILED}[code]
    found = outcome.read("run").verdict
    assert found == state or (found, code) == (life.DIVERGED, 1)
    return found


@pytest.mark.long
@pytest.mark.parametrize(
    "template, state, event, expected",
    [(template, *row) for template in TEMPLATES for row in ROWS if applies(template, *row[:2])],
)
@pytest.mark.waits
def test_a_batch_script_follows_the_row(run_script, template, state, event, expected):
    if event in (life.RESTART, life.SUBMISSION) or (state, event) == ("requeue", "stop request"):
        before = ENTER[state] + "; touch run/stop" * (event == life.STOP_REQUEST)
        run_script(template, "[[ ! -e run/stop ]]", before, restarted=event != life.SUBMISSION)
        found = outcome.read("run").verdict
        assert Path("launched").exists() == (expected == life.RUNNING)
        assert found == (life.DONE if expected == life.RUNNING else expected)
    elif event in (life.STOP_REQUEST, life.WARNING):
        run_script(template, f"{ENTER[state]}\n{EVENTS[event]}")
        assert outcome.state("seen") == expected
    else:
        enter = "" if state == life.REQUEUE else ENTER[state]
        code = run_script(template, f"{enter}\n{EVENTS[event]}")
        assert state_after(template, code) == expected


@pytest.mark.long
@pytest.mark.parametrize("template", SLURM)
@pytest.mark.parametrize(
    "shown, expected",
    [
        ("JobState=COMPLETING Restarts=0 EndTime=2", life.STOP),
        ("JobState=COMPLETING Restarts=0 EndTime=2 PreemptTime=1", life.STOP),  # in the grace time
        ("JobState=RUNNING Restarts=0", life.STOP),
        ("JobState=COMPLETING Restarts=0 EndTime=2 PreemptTime=2", life.REQUEUE),
        ("JobState=COMPLETING Restarts=1", life.REQUEUE),
        ("JobState=COMPLETING Reason=TimeLimit Restarts=0", life.REQUEUE),
        ("JobState=COMPLETING Reason=NodeDown Restarts=0", life.REQUEUE),
    ],
)
def test_slurm_says_what_a_sigterm_meant(run_script, template, shown, expected):
    run_script(template, f"echo {shown} > shown; kill -TERM $PPID; exit 143")
    assert outcome.state("run") == expected
    is_ours = expected == life.REQUEUE and "Restarts=0" in shown and template != "chain"
    assert Path("requeued").exists() == is_ours


@pytest.mark.parametrize("template", SLURM)
@pytest.mark.parametrize("why, expected", [("", life.REQUEUE), ("all steps", life.DONE)])
def test_a_preempted_program_is_done_only_if_it_says_so(run_script, template, why, expected):
    event = f"printf 'done\\n{why}\\n' > run/outcome; {PREEMPT}"
    assert state_after(template, run_script(template, event)) == expected


@pytest.mark.parametrize("template", ["train", "pbs", "lsf"])
def test_a_requeued_job_yields_to_a_newer_one(run_script, template):
    assert run_script(template, "", "echo 8 >> run/batch-job", restarted=True) == 76
    assert not Path("launched").exists()


@pytest.mark.parametrize("template", ["train", "pbs", "pbs-chain", "lsf"])
def test_a_job_that_the_scheduler_restarts_after_its_sigterm_goes_on(run_script, template):
    before = "printf 'stop\\nended by SIGTERM\\n' | tee run/stop > run/outcome"
    assert run_script(template, "exit 0", before, restarted=True) == 0
    assert Path("launched").exists()


@pytest.mark.parametrize("files", ["run/stop", "run/stop run/outcome"])
def test_qdel_of_a_link_ends_a_pbs_chain(run_script, files):
    assert run_script("pbs-chain", "", f"printf 'stop\\nended by SIGTERM\\n' | tee {files}") == 0
    assert not Path("launched").exists() and outcome.state("run") == life.STOP


def test_a_refused_successor_names_the_chain_which_resumes_without_qsub(run_script):
    Path("qsub").write_text("#!/bin/bash\nexit 159\n")
    assert run_script("pbs", EVENTS[life.EARLY_EXIT]) == 159
    assert re.search('run_dir = "run".*submit --chain', Path("run/job.log").read_text())
    assert run_script("pbs-chain", EVENTS[life.EARLY_EXIT], "rm launched") == 75
    assert Path("run/batch-job").read_text() == "7\n"


def apply(event, run_dir):
    """Let the launcher meet `event`."""
    job = SimpleNamespace(run_dir=run_dir, ending=None, first=None, signals=set(), deadline=None)
    job.records = SimpleNamespace(processes={0: None}, failures={})
    job.screen, job.say = SimpleNamespace(), print
    if event in (life.STOP_REQUEST, life.WARNING):
        Job._on_signal(job, signal.SIGINT if event == life.STOP_REQUEST else signal.SIGUSR1, None)
    elif event == life.SUBMISSION:
        records.clear(run_dir)
        verdict.begin(run_dir)
    else:
        if event == life.EARLY_EXIT:
            outcome.write(run_dir, outcome.Outcome(life.REQUEUE, "as the ranks have seen it"))
        if event == life.EXIT_ERROR:
            outcome.record(run_dir, outcome.Outcome(life.FAILED))
        if event == life.DIVERGENCE:
            outcome.record(run_dir, outcome.Outcome(life.DIVERGED))
        if event == life.NO_PROGRESS:
            (run_dir / outcome.STARTS).write_text("0\n0\n0\n")
        code = {life.LOSS: 137, life.NO_PROGRESS: 137, life.EXCEPTION: 1}.get(event, 0)
        job.first = Cause(0, "node1", "has ended", "", code) if code else None
        verdict.settle(job, code)


@pytest.mark.parametrize(  # only a batch script meets the others
    "state, event, expected", [row for row in ROWS if row[1] not in (life.PREEMPTION, life.RESTART)]
)
def test_the_launcher_follows_the_row(tmp_path, state, event, expected):
    (run_dir := tmp_path / "run").mkdir()
    subprocess.run(["bash", "-c", ENTER[state]], cwd=tmp_path, check=True, timeout=60)
    assert outcome.state(run_dir) == state
    apply(event, run_dir)
    assert outcome.state(run_dir) == expected


@pytest.mark.parametrize("there", ["batch-job", "preflight"])
def test_a_job_can_be_stopped_before_its_launch(tmp_path, there):
    (tmp_path / there).touch()
    assert jobs.main(["stop", os.fspath(tmp_path)]) == 0
    assert outcome.state(tmp_path) == life.STOPPING
