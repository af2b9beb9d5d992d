"""jobs/slurm/train.sbatch, run by bash with a launcher and an scontrol that only take notes."""

import contextlib
import os
import signal
import subprocess
from pathlib import Path

import pytest
from patience import PATIENCE, until

pytestmark = pytest.mark.long
SCRIPT = Path(__file__).parents[3] / "jobs" / "slurm" / "train.sbatch"
JOB = {
    "SLURM_JOB_ID": "7",
    "SLURM_JOB_NAME": "train_text",
    "SLURM_JOB_NUM_NODES": "2",
    "SLURM_NTASKS_PER_NODE": "4",
    "SLURM_CPUS_PER_TASK": "8",
}
# Stands for `python -m mpitrain`: notes its words and ends, when asked to stop or at once, with the
# outcome that it is told, or the one that it was asked for. The preflight names the nodes in BAD.
LAUNCHER = """#!/bin/bash
run=runs/train_text-7
case "$*" in
    *jobs*status*) exit 0 ;;
    *node_cleanup*) echo "$*" > cleaned; exit 0 ;;
    *preflight*) printf '%s' "$BAD" > $run/exclude; exit 0 ;;
esac
echo "$SRUN_CPUS_PER_TASK $OMP_NUM_THREADS $*" > words
while [[ -n $WAITS && ! -e $run/stop ]]; do sleep 0.02; done
[[ -z $WAITS ]] || read -r OUTCOME < $run/stop
[[ -z $OUTCOME ]] || printf '%s\\n%s\\n' "$OUTCOME" "${WHY:-why}" > $run/outcome
exit ${CODE:-0}
"""
# As the real one: a job that runs is told no nodes to avoid, and one that is requeued is ended.
SCONTROL = """#!/bin/bash
[[ $1 != show ]] || exec echo "   PreemptEligibleTime=2026-01-01 PreemptTime=${PREEMPTED:-None}"
if [[ $* == *ExcNodeList=* ]] && ! grep -qs ^requeue requeued || [[ $* == *$REFUSED* ]]; then
    echo "slurm_update error: Job is no longer pending execution" >&2
    exit 1
fi
echo "$*" >> requeued
[[ $1 != requeue ]] || kill -TERM $PPID
"""


@pytest.fixture
def start(tmp_path):
    """Return a function that starts the script as Slurm would, in a directory of its own."""
    (tmp_path / ".venv/bin").mkdir(parents=True)
    for name, text in ((".venv/bin/python", LAUNCHER), ("scontrol", SCONTROL)):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)

    def start(wait=True, script=SCRIPT, **variables):
        path = f"{tmp_path}:{os.environ['PATH']}"
        process = subprocess.Popen(
            ["bash", script],
            cwd="/",
            text=True,
            stdout=subprocess.PIPE,
            start_new_session=True,
            env={
                **JOB,
                "PATH": path,
                "SLURM_SUBMIT_DIR": str(tmp_path),
                "REFUSED": "nothing",
                **variables,
            },
        )
        words = tmp_path / "words"
        until(lambda: not wait or words.exists() and words.read_text())
        return process

    return start


def options():
    lines = SCRIPT.read_text().splitlines()
    first = next(i for i, line in enumerate(lines) if line and not line.startswith("#"))
    assert not any(line.startswith("#SBATCH") for line in lines[first:]), "Slurm ignores these"
    return [line.split()[1] for line in lines[:first] if line.startswith("#SBATCH")]


def test_bash_accepts_it_and_slurm_reads_every_option():
    assert subprocess.run(["bash", "-n", SCRIPT], check=False).returncode == 0
    assert {"--requeue", "--open-mode=append", "--signal=B:USR1@180"} <= set(options())


def requeued(tmp_path):
    path = tmp_path / "requeued"
    return path.read_text().splitlines() if path.exists() else []


def test_it_starts_as_many_ranks_as_slurm_gave(start, tmp_path):
    process = start(OUTCOME="done")
    assert process.wait(PATIENCE) == 0
    assert (tmp_path / "words").read_text() == (
        "8 8 -m mpitrain launch -n 8 --nodes 2 --exclude runs/train_text-7/exclude "
        "--keep-stop --run-dir runs/train_text-7 "
        "jobs/train_text.py --steps 20000 --out runs/train_text-7\n"
    )
    assert requeued(tmp_path) == []


@pytest.mark.parametrize(
    "outcome, code, expected",
    [
        ("done", 0, 0),
        ("done", 1, 1),  # unless the program has failed afterwards
        ("", 0, 0),  # on a full disk, or without the launcher
        ("stop", 76, 76),
        ("failed", 1, 1),
        ("failed", 3, 3),
        ("failed", 0, 1),
    ],
)
def test_the_outcome_decides_and_not_the_exit_code(start, tmp_path, outcome, code, expected):
    assert start(OUTCOME=outcome, CODE=str(code)).wait(PATIENCE) == expected
    assert requeued(tmp_path) == []


@pytest.mark.parametrize("outcome, code", [("requeue", 75), ("requeue", 0), ("", 137), ("", 75)])
def test_a_saved_run_and_a_lost_launcher_are_run_again(start, tmp_path, outcome, code):
    assert start(OUTCOME=outcome, CODE=str(code)).wait(PATIENCE) == 75
    assert requeued(tmp_path) == ["requeue 7"]


def test_a_launcher_that_refuses_its_options_is_not_run_again(start, tmp_path):
    assert start(CODE="2").wait(PATIENCE) == 2
    assert requeued(tmp_path) == []


def test_a_task_of_an_array_is_run_again_by_itself(start, tmp_path):
    process = start(OUTCOME="requeue", SLURM_ARRAY_JOB_ID="7", SLURM_ARRAY_TASK_ID="3")
    assert process.wait(PATIENCE) == 75
    assert requeued(tmp_path) == ["requeue 7_3"]


def test_an_outcome_of_an_earlier_start_is_not_taken_for_this_one(start, tmp_path):
    run = tmp_path / "runs" / "train_text-7"
    run.mkdir(parents=True)
    (run / "outcome").write_text("done\n\n")
    assert start(CODE="137").wait(PATIENCE) == 75
    assert requeued(tmp_path) == ["requeue 7"]


def test_near_the_limit_it_asks_to_stop_and_is_requeued(start, tmp_path):
    process = start(WAITS="yes", CODE="75")
    process.send_signal(signal.SIGUSR1)
    assert process.wait(PATIENCE) == 75
    assert requeued(tmp_path) == ["requeue 7"]


@pytest.mark.parametrize("preempted, code", [("None", 76), ("2026-01-01T10:00:00", 75)])
def test_a_cancelled_job_is_not_requeued_and_a_preempted_one_is(start, tmp_path, preempted, code):
    process = start(WAITS="yes", PREEMPTED=preempted)
    process.send_signal(signal.SIGTERM)
    assert process.wait(PATIENCE) == code
    assert requeued(tmp_path) == (["requeue 7"] if code == 75 else [])


@pytest.mark.parametrize(
    "why, preempted, code",
    [
        ("ended by SIGTERM; saved after step 5", "2026-01-01T10:00:00", 75),
        ("ended by SIGTERM; saved after step 5", "None", 76),
        ("asked to stop; saved after step 5", "2026-01-01T10:00:00", 76),
    ],
)
def test_ranks_that_were_ended_in_a_preempted_jobs_grace_time_are_run_again(
    start, tmp_path, why, preempted, code
):
    """Slurm's first SIGTERM then goes to the ranks, and not to the script."""
    assert start(OUTCOME="stop", WHY=why, PREEMPTED=preempted).wait(PATIENCE) == code
    assert requeued(tmp_path) == (["requeue 7"] if code == 75 else [])
    left = (tmp_path / "runs/train_text-7/outcome").read_text()
    assert left == ("requeue\npreempted; saved after step 5\n" if code == 75 else f"stop\n{why}\n")


def test_the_log_says_that_the_job_stopped_on_request(start):
    log = start(OUTCOME="stop", WHY="asked to stop; saved after step 5").communicate(None, PATIENCE)
    assert "outcome: stopped on request; saved after step 5\n" in log[0]


# It fails to requeue while there is a file `busy`, and shows the job as the file `shown` says.
BUSY_SCONTROL = """#!/bin/bash
[[ $1 != show ]] || exec cat shown
echo "$*" >> requeued
[[ ! -e busy ]]
"""


@pytest.mark.parametrize(
    "meanwhile, requests, code",
    [
        ("rm busy", 2, 75),
        ("true", 4, 75),
        ("echo Restarts=1 > shown", 1, 75),  # only the answer was lost
        ("echo JobState=COMPLETING > shown", 1, 76),  # scancel
    ],
)
def test_a_failed_requeue_is_repeated_while_it_is_needed(
    start, tmp_path, meanwhile, requests, code
):
    (tmp_path / "scontrol").write_text(BUSY_SCONTROL)
    (tmp_path / "shown").write_text("JobState=RUNNING\n")
    (tmp_path / "busy").touch()
    (tmp_path / "sleep").write_text(f"#!/bin/bash\n{meanwhile}\n")
    (tmp_path / "sleep").chmod(0o755)

    process = start(OUTCOME="requeue")
    log = process.communicate(None, PATIENCE)[0]

    assert process.returncode == code and requeued(tmp_path) == ["requeue 7"] * requests
    assert ("not requeued" in log) == (meanwhile == "true")


def test_a_run_is_not_restarted_for_ever(start, tmp_path):
    assert start(OUTCOME="requeue", SLURM_RESTART_COUNT="1000").wait(PATIENCE) == 76
    assert requeued(tmp_path) == []


def test_bad_nodes_beyond_the_spare_ones_are_left_out_of_the_next_start(tmp_path, start):
    process = start(BAD="node2\nnode5\n", wait=False)
    assert process.wait(PATIENCE) == 75
    assert requeued(tmp_path) == ["requeue 7", "update JobId=7 ExcNodeList=node2,node5"]
    assert not (tmp_path / "words").exists(), "it must not train on bad nodes"


def test_where_slurm_refuses_to_leave_nodes_out_the_job_is_run_again_all_the_same(tmp_path, start):
    assert start(BAD="node2\n", REFUSED="ExcNodeList", wait=False).wait(PATIENCE) == 75
    assert requeued(tmp_path) == ["requeue 7"]


def test_with_spare_nodes_it_trains_on_the_good_ones(tmp_path, start):
    assert start(BAD="node2\n", OUTCOME="done", SLURM_JOB_NUM_NODES="3").wait(PATIENCE) == 0
    assert (tmp_path / "runs/train_text-7/exclude").read_text() == "node2\n"
    assert " -n 8 --nodes 2 " in (tmp_path / "words").read_text()


# The batch host node1 is in the job for the first query. The second is answered as to a step that
# a requeued job has left behind on node2. For the third, node1 is gone, or with STALE listed
# but down. `sleep` notes its seconds and does not wait.
STANDBY = {
    "srun": """#!/bin/bash
printf '%s\\n' "$@" | grep ^--nodelist= >> steps
while [[ $1 == --* ]]; do shift; done
SLURM_PROCID=1 SLURM_NTASKS=2 SLURMD_NODENAME=node2 exec "$@" > /dev/null
""",
    "sleep": '#!/bin/bash\necho "$1" >> slept\n(($(wc -l < slept) < 8))\n',
    "squeue": """#!/bin/bash
echo >> asked
answers=(- node1,node11,node2 node3,node22 "${STALE}node11,node2")
echo "${answers[$(wc -l < asked)]}"
""",
    "sinfo": "#!/bin/bash\n[[ -z $STALE ]] || (($(wc -l < asked) < 3)) || echo node1\n",
    "scontrol": """#!/bin/bash
[[ $2 != hostnames ]] || exec tr , '\\n' <<< "$3"
[[ $1 == show ]] || echo "$* after $(wc -l < asked)" >> requeued
""",
    "scancel": '#!/bin/bash\necho "cancel $* after $(wc -l < asked)" >> requeued\n',
}


@pytest.fixture
def edited(tmp_path):
    """The script as its comments say to edit it: two restarts, on as few as one node."""
    text = SCRIPT.read_text().replace("max_restarts=0", "max_restarts=2")
    text = text.replace("standby=''", "standby=torch")
    (tmp_path / "edited").write_text(text.replace("min_nodes=$nodes", "min_nodes=1"))
    (tmp_path / "srun").symlink_to("/bin/true")
    return {"script": tmp_path / "edited", "SLURMD_NODENAME": "node1"}


def test_with_restarts_fewer_good_nodes_are_enough(tmp_path, start, edited):
    run = tmp_path / "runs/train_text-7"
    run.mkdir(parents=True)
    (run / "exclude.current").write_text("node1\n")  # lost in the allocation before
    assert start(BAD="node2\n", OUTCOME="done", **edited).wait(PATIENCE) == 0
    flags = f"restarts 2 --standby torch --min-nodes 1 --exclude runs/{run.name}/exclude.current"
    assert flags in (tmp_path / "words").read_text()
    assert (run / "exclude.current").read_text() == "node2\n"


def test_a_cancelled_job_leaves_no_srun_behind(tmp_path, start, edited):
    """If its step is cancelled as it starts, the real srun outlives SIGTERM by KillWait + 2 s."""
    (tmp_path / "srun").unlink()
    (tmp_path / "srun").write_text('#!/bin/bash\ntrap "" TERM\ntouch ready\nexec sleep 1000\n')
    (tmp_path / "srun").chmod(0o755)
    process = start(BAD="", WAITS="yes", **edited)
    try:
        until((tmp_path / "ready").exists)
        os.killpg(process.pid, signal.SIGTERM)
        output, _ = process.communicate(timeout=PATIENCE)  # srun holds the pipe while it lives
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == 76 and "watch-batch-host" not in output


@pytest.mark.parametrize("preempted", ["", "2026-01-01T00:00:00"])
def test_an_unwatched_batch_host_is_logged_unless_the_job_ends(tmp_path, start, edited, preempted):
    (tmp_path / "srun").unlink()
    (tmp_path / "srun").symlink_to("/bin/false")
    process = start(BAD="", OUTCOME="done", PREEMPTED=preempted, **edited)
    output, _ = process.communicate(timeout=PATIENCE)
    said = "watch-batch-host has ended with exit code 1: if node1 is lost" in output
    assert said == (not preempted)


@pytest.mark.parametrize(
    "count, stale, remedy",
    [("0", "", "requeue"), ("0", "node1,", "requeue"), ("1000", "", "cancel")],
)
def test_another_node_acts_when_the_batch_host_is_lost(
    tmp_path, start, edited, count, stale, remedy
):
    (tmp_path / "srun").unlink()
    for name, text in STANDBY.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    process = start(BAD="", OUTCOME="done", SLURM_RESTART_COUNT=count, STALE=stale, **edited)
    assert process.wait(PATIENCE) == 0
    until(lambda: requeued(tmp_path))
    assert requeued(tmp_path) == [f"{remedy} 7 after 3"]
    assert (tmp_path / "steps").read_text() == "--nodelist=node11,node2\n"
    assert (tmp_path / "cleaned").read_text().endswith(" runs/train_text-7 - last\n")
    assert "the batch host node1 is lost" in (tmp_path / "train_text-7.log").read_text()
