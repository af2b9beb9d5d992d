"""Jobs on a real Slurm, on emulated nodes: each fault is named, nothing saved is lost, all ends.

The final parameters of every run that was interrupted are those of one that was not, bit for bit.
What is asserted of seconds is loose: these machines are busy. These jobs have no `max_restarts`;
for restarts inside a job, see test_recovery.
"""

import re
import signal
import time

import pytest
from slurm.job import HERE, STEPS, bits


def lost(job, at, resumed):
    """Return how many steps were done twice: those after the checkpoint that was gone on from."""
    return max(0, at - resumed)


def resumed(job):
    """Return the step from which the last start went on."""
    return job.rows("start")[-1]["step"]


@pytest.mark.only_old_slurm
def test_a_job_is_submitted_logs_by_rank_and_tells_its_outcome(slurm, tmp_path):
    job = slurm.submit(tmp_path, 10, nodes=3)
    job.wait("COMPLETED")
    assert job.outcome() == ["done", "all steps are done"]
    assert job.show("ExitCode") == "0:0"
    assert job.restarts() == 0, job.text()
    assert "3 ranks on 3 nodes" in job.text() and "outcome: done" in job.text()
    assert "3 started on node1, node2, node3, 3 ended regularly" in job.text()
    assert "step 10/10" in (job.out / "logs" / "rank-0000.log").read_text()


@pytest.mark.waits
def test_a_killed_rank_is_named_and_the_job_is_requeued_without_bad_nodes(slurm, tmp_path):
    job = slurm.submit(tmp_path, 0, program=[str(HERE / "programs" / "no_handler.py")])
    job.until(lambda: (tmp_path / "starts").exists() and (job.out / "rank.1").exists(), "to run")
    (job.out / "exclude").write_text("node3\n")  # as a preflight names a bad node
    host = job.hurt(1)["host"]
    job.until_said(rf"mpitrain launch: rank 1 of 2 on {host} .*(SIGKILL|exited silently)")
    (tmp_path / "fast").touch()
    job.wait("COMPLETED")
    assert f"outcome: requeue: rank 1 on {host}" in job.text() and job.restarts() == 1
    assert re.fullmatch(r"node\d", host) and job.show("ExcNodeList") == "node3"


@pytest.mark.waits
def test_a_stopped_rank_is_named_after_the_timeout_and_ended(slurm, tmp_path):
    program = [str(HERE.parent / "system" / "programs" / "faults.py"), "stop", "1000"]
    job = slurm.submit(tmp_path, 0, program=program, max_requeues=0)
    job.until((job.out / "failing").exists, "rank 1 to stop")
    assert job.hurt(1, signal.SIGSTOP)["pid"] in job.processes()
    job.until_gone("FAILED")
    assert "not arrived: rank 1" in job.text() and "outcome: requeue" in job.text(), job.text()


@pytest.mark.rare
def test_a_lost_node_is_replaced_by_another(slurm, tmp_path, straight):
    job = slurm.submit(tmp_path, STEPS, pace=0.5)
    job.until(lambda: job.saved() >= 5, "a checkpoint")
    at = job.rows("step")[-1]["step"]
    slurm.lose(2)
    try:
        job.until_said("launch: node2 is lost, with 1 of 2 ranks; last seen: rank 1")
        job.until(lambda: len(job.rows("start")) > 1, "to train again")
        job.wait("COMPLETED")
        assert "node2" not in job.show("NodeList") and job.restarts() == 1
    finally:
        slurm.find(2)
    assert lost(job, at, resumed(job)) <= 5 and bits(job) == straight


@pytest.mark.rare
def test_a_cut_link_of_twenty_seconds_is_waited_out(slurm, tmp_path, straight):
    last = slurm.cluster.nodes
    job = slurm.submit(
        tmp_path, STEPS, pace=0.5, directives=[f"--nodelist=node[{last - 1}-{last}]"]
    )
    job.until(lambda: job.saved() >= 5, "a checkpoint")
    slurm.deafen(last)
    try:
        time.sleep(20)  # the fault itself
        at = job.rows("step")[-1]["step"]
    finally:
        slurm.heal(last)
    job.until(lambda: job.rows("step")[-1]["step"] > at, "to train again")
    job.wait("COMPLETED")
    assert at < STEPS, "the link must have been cut in the middle"
    assert job.restarts() == 0 and len(job.rows("start")) == 1 and bits(job) == straight


@pytest.mark.only_old_slurm
def test_a_preempted_job_saves_in_its_grace_time_and_goes_on_afterwards(slurm, tmp_path, straight):
    """Slurm tells the ranks alone, by SIGTERM: the script hears of nothing."""
    job = slurm.submit(tmp_path, STEPS, pace=1.0)
    job.until(lambda: job.saved() >= 5, "a checkpoint")
    slurm.run("srun", "--partition=urgent", "--nodes=3", "--exclusive", "true")
    job.until(lambda: len(job.rows("start")) > 1, "to train again")
    job.wait("COMPLETED")
    stopped = job.rows("stopped")[0]["step"]
    assert f"outcome: requeue: preempted; saved after step {stopped}" in job.text()
    assert resumed(job) == stopped and bits(job) == straight


def test_the_preflight_names_the_node_with_the_slow_link(slurm, tmp_path):
    slurm.slow(2, "100mbit")
    try:
        job = slurm.submit(tmp_path, 1, nodes=3, words=["--kind=preflight"])
        job.wait("COMPLETED", "FAILED")
    finally:
        slurm.cluster.shape("none")
    assert (job.out / "exclude").read_text() == "node2\n", job.text()
    assert re.search(r"BAD +node2 .* its fastest link", job.text())
    assert job.show("JobState") == "FAILED" and job.outcome() == ["failed", "bad nodes: node2"]


def test_an_exception_is_not_run_again(slurm, tmp_path):
    (tmp_path / "train.py").write_text("raise ValueError('a bad batch')")
    job = slurm.submit(tmp_path, 0, program=["train.py"])
    job.wait("FAILED", "COMPLETED")
    assert job.outcome()[0] == "failed" and "a bad batch" in job.outcome()[1]
    assert job.restarts() == 0 and job.show("JobState") == "FAILED"
