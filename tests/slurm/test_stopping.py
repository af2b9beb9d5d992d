"""Ordinary programs are cancelled, preempted, stopped and timed out on a real Slurm.

The jobs run side by side: the README's loop with `Run`, the same training with `Checkpoints` and
`optimizer.stop_requested`, plain DDP with `should_stop`, and a program with no signal handler. All
but the last have loader workers.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest
from slurm.job import HERE, STEPS, bits, wait_for
from support import readme

PROGRAMS = {
    "readme": readme.paced(),
    "flag": readme.paced_low_level("optimizer.stop_requested"),
    "ddp": (HERE / "programs" / "plain_ddp.py").read_text(),
    "no_handler": (HERE / "programs" / "no_handler.py").read_text(),
}
NODES = {"readme": "node[1-2]", "flag": "node[1-2]", "ddp": "node[2-3]", "no_handler": "node[1,3]"}
SAVING = ("readme", "flag", "ddp")


def submit(slurm, folder, name, directives=(), source="", **keys):
    (folder / name).mkdir(exist_ok=True)
    (folder / name / "train.py").write_text(source or PROGRAMS[name])
    keys = {"program": ["train.py"], "env": {"GLOO_SOCKET_IFNAME": "eth0"}, **keys}
    directives = list(directives) or [f"--nodelist={NODES[name]}"]
    return slurm.submit(folder / name, 0, directives=directives, **keys)


def each(action, names):
    """Return {name: action(name)}, run side by side."""
    with ThreadPoolExecutor(len(names)) as pool:
        return dict(zip(names, pool.map(action, names), strict=True))


def starts(job):
    """Return the step from which each start has trained."""
    path = job.folder / "starts"
    return [int(word) for word in path.read_text().split()] if path.exists() else []


def training(slurm, folder, name, *directives, **keys):
    job = submit(slurm, folder, name, directives, **keys)
    job.until(lambda: starts(job), "to train")
    assert job.processes()
    return job


def finish(job):
    """Let the job run to its end; return its result."""
    (job.folder / "fast").touch()
    job.wait("COMPLETED")
    assert job.outcome()[0] == "done"
    return (job.folder / "result").read_bytes()


def assert_gone(job, *states):
    job.until_gone(*states)
    assert job.show("Restarts") == "0", job.text()


def assert_saved(job):
    """That such a checkpoint resumes exactly is tested after a preemption."""
    saved = [*job.folder.glob("runs/mine/step-*.h5"), *job.folder.glob("saved.pt")]
    assert bool(saved) == (job.folder.name in SAVING), job.text()


def test_after_scancel_jobs_save_and_stay_gone(slurm, tmp_path):
    def cancel(name):
        job = training(slurm, tmp_path, name)
        slurm.run("scancel", job.number)
        assert_gone(job, "CANCELLED")
        assert job.outcome()[0] == "stop", job.text()
        assert_saved(job)

    each(cancel, ["readme", "ddp", "no_handler"])


@pytest.mark.only_old_slurm
def test_a_cancelled_job_of_one_node_has_time_to_save(slurm, tmp_path):
    """There mpiexec starts the ranks, and Slurm signals it too."""
    keys = {"nodes": 1, "ranks_per_node": 2, "source": PROGRAMS["readme"].replace("0.6", "2")}
    job = training(slurm, tmp_path, "readme", "--nodelist=node1", **keys)
    slurm.run("scancel", job.number)
    assert_gone(job, "CANCELLED")
    assert job.outcome() == ["stop", "cancelled"], job.text()
    assert_saved(job)


@pytest.mark.parametrize("made", ["batch-job", "rank.0"])
def test_after_scancel_during_start_up_jobs_stay_gone(slurm, tmp_path, made):
    def cancel(name):
        job = submit(slurm, tmp_path, name, max_restarts=int(name != "readme"))
        job.until(lambda: (job.out / made).exists(), made, every=0.02)
        assert job.processes()
        slurm.run("scancel", job.number)
        assert_gone(job, "CANCELLED")
        assert job.outcome()[:1] != ["requeue"] and "restart 1" not in job.text(), job.text()

    each(cancel, ["readme", "ddp", "no_handler"])


def test_after_preemption_jobs_resume_and_finish_once(slurm, tmp_path):
    names = "readme", "ddp"  # together they use all nodes
    (undisturbed := tmp_path / "undisturbed").mkdir()
    expected = each(lambda name: finish(submit(slurm, undisturbed, name)), names)
    jobs = each(lambda name: training(slurm, tmp_path, name), names)
    slurm.run("srun", "--partition=urgent", "--nodes=3", "--exclusive", "true")
    for name, result in each(lambda name: finish(jobs[name]), names).items():
        job = jobs[name]
        assert "outcome: requeue: preempted" in job.text()
        assert result == expected[name]
        assert len(starts(job)) == 2 and starts(job)[1] > 0, job.text()
        assert job.text().count("outcome: ") == 2, "Slurm 24.11 starts the script a third time"


@pytest.mark.waits
def test_jobs_that_die_at_a_preemption_or_outlast_its_grace_time_are_requeued(slurm, tmp_path):
    ignore = "import signal\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
    dies = training(slurm, tmp_path, "no_handler")
    deaf = training(
        slurm, tmp_path, "deaf", "--nodelist=node[1-2]", source=ignore + PROGRAMS["no_handler"]
    )
    slurm.run("scontrol", "update", "PartitionName=train", "GraceTime=3")
    try:
        slurm.run("srun", "--partition=urgent", "--nodes=3", "--exclusive", "true")
    finally:
        slurm.run("scontrol", "update", "PartitionName=train", "GraceTime=60")
    for job in dies, deaf:
        job.until(lambda job=job: len(starts(job)) == 2, "to train again")
        assert finish(job) == b"finished" and "cancelled" not in job.text(), job.text()
    assert "outcome: requeue: preempted" in dies.text() and dies.text().count("outcome: ") == 2


def test_a_killed_rank_is_blamed_and_requeues_though_gloo_fails_first(slurm, tmp_path):
    source = (HERE / "programs" / "killed_ddp.py").read_text()
    job = submit(slurm, tmp_path, "ddp", source=source, max_requeues=0)

    job.wait("FAILED")

    assert "gloo/transport" in (job.out / "failed.0").read_text(), job.text()
    verdict, why = job.outcome()
    assert verdict == "requeue" and why.startswith("rank 1 on node3 was ended by SIGKILL"), why
    assert "max_requeues=0 is reached" in job.text()


def test_jobs_stop_ends_jobs_for_good(slurm, tmp_path):
    """test_use.py stops a program that saves. This one trains on, until something else ends it."""
    job = training(slurm, tmp_path, "no_handler")
    slurm.ask(3, job, "stop")
    assert "asked to stop" in slurm.ask(3, job, "status")
    job.hurt(0)
    assert_gone(job, "FAILED")
    assert job.outcome()[0] == "stop" and job.show("ExitCode") == "76:0", job.text()


@pytest.mark.waits
def test_warned_of_the_limit_or_not_jobs_are_requeued(slurm, tmp_path, straight):
    """The jobs share the minute and a half that Slurm takes to end the one without a handler."""

    def until_requeued(job, reason):
        wait_for(lambda: job.show("Restarts") != "0", "the requeue", job.text, every=1, seconds=200)
        assert f"outcome: requeue: {reason}" in job.text(), job.text()
        slurm.run("scontrol", "update", f"JobId={job.number}", "TimeLimit=10")

    def run_warned():
        (folder := tmp_path / "warned").mkdir()
        job = slurm.submit(folder, STEPS, minutes=3, pace=2, warn_seconds=130)  # after 20 to 50 s
        until_requeued(job, "warned of the time limit")
        job.wait("COMPLETED")
        stopped = job.rows("stopped")[-1]["step"]
        assert 0 < stopped < STEPS and job.rows("start")[1]["step"] == stopped
        assert bits(job) == straight

    def run_unwarned(name):
        """Before a save is measured the margin is 80 s, so the programs that ask stop at once."""
        job = submit(slurm, tmp_path, name, minutes=1, warn_seconds=0, max_requeues=0)
        job.wait("FAILED")
        assert job.outcome()[0] == "requeue" and "time limit is near" in job.outcome()[1]
        assert "max_requeues=0 is reached" in job.text() and job.show("ExitCode") == "76:0"
        assert_saved(job)

    keys = {"nodes": 1, "minutes": 1, "warn_seconds": 0}
    killed = submit(slurm, tmp_path, "no_handler", ["--nodelist=node3"], **keys)
    run_unwarned("flag")  # test_run.py has the same with `Run`
    run_warned()
    until_requeued(killed, "ended at the time limit")
    assert finish(killed) == b"finished"


@pytest.mark.waits
def test_a_job_that_slurm_requeues_goes_on_unless_it_is_stopped_in_the_queue(slurm, tmp_path):
    job = training(slurm, tmp_path, "no_handler")
    slurm.run("scontrol", "requeue", job.number)
    job.until(lambda: len(starts(job)) == 2, "to train again")
    slurm.run("scontrol", "requeuehold", job.number)
    job.until(lambda: job.show("JobState") in ("PENDING", "REQUEUE_HOLD"), "to be held")
    slurm.ask(3, job, "stop")
    slurm.run("scontrol", "release", job.number)
    job.wait("FAILED")
    assert len(starts(job)) == 2 and "nothing to do: the run is stop" in job.text()


@pytest.mark.waits
def test_restarts_work_with_export_none_and_a_total_of_gpus(slurm, tmp_path):
    keys = {"max_restarts": 1, "standby": "json", "spare_nodes": 1}
    keys["setup"] = [f"PATH={slurm.run('printenv', 'PATH').strip()}"]  # to find this Slurm
    job = training(slurm, tmp_path, "no_handler", "--export=NONE", "--gpus=6", **keys)
    job.until_said("the standby ranks are ready")
    assert starts(job) == [0], "standby ranks must not run the program"
    job.hurt(1)
    job.until(lambda: len(starts(job)) == 2, "the restart")
    assert "watch-batch-host" in slurm.run("squeue", "--steps", "--format=%j")
    finish(job)
    ranks = [line.split() for line in (job.folder / "ranks").read_text().splitlines()]
    assert [rank[1:] for rank in ranks] == [[str(job.out), "0,1"]] * 4
    assert job.show("Restarts") == "0" and "could not be checked" not in job.text(), job.text()


@pytest.mark.waits
def test_a_requeue_keeps_the_nodes_that_the_user_has_excluded(slurm, tmp_path):
    job = training(slurm, tmp_path, "no_handler", "--exclude=node1", nodes=1)
    other = "node2" if job.show("BatchHost") == "node3" else "node3"
    (job.out / "exclude").write_text(f"{other}\n")
    job.hurt(0)
    job.until(lambda: len(starts(job)) == 2, "to train again")
    excluded = slurm.run("scontrol", "show", "hostnames", job.show("ExcNodeList"))
    assert sorted(excluded.split()) == ["node1", other]
    finish(job)
