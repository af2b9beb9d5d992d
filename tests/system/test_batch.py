"""Batch scripts from `mpitrain submit` to the last step, on a stand-in for Slurm.

The scripts are those of jobs/, the ranks are real. On a real Slurm: tests/slurm, with more faults.
"""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from fake_slurm import Queue
from launched import processes_with
from slurm.job import STEPS, Job, bits, configure, environment, submit, submit_all, wait_for

from mpitrain.cli.launcher import command
from mpitrain.runtime import launch

pytestmark = pytest.mark.restarts
pytest.importorskip("jinja2")
PACE = 0.5  # seconds a step: so that something can happen before the last of them


@pytest.fixture(scope="module")
def queue(tmp_path_factory):
    """A stand-in for Slurm, whose srun starts ranks with this environment's mpiexec."""
    library = command.find_mpi()
    mpiexec = [command.own_mpiexec(library)]
    settings = command.local(*mpiexec, library, 2, 1, (), root=os.geteuid() == 0).settings
    if library.vendor == "Open MPI":
        mpiexec += ["--map-by", ":OVERSUBSCRIBE", "--bind-to", "none"]
    environ = launch.rank_environment(settings, environment())
    with Queue(tmp_path_factory.mktemp("slurm"), environ, mpiexec) as queue:
        yield queue


@pytest.fixture(scope="module")
def straight(queue, tmp_path_factory):
    """The bits of a run that nothing interrupted."""
    (job,) = submit_all(queue, tmp_path_factory.mktemp("straight"), STEPS)
    job.wait("COMPLETED")
    assert job.outcome()[0] == "done" and job.show("Restarts") == "0"
    assert len(job.rows("start")) == 1 and job.rows("start")[0]["ranks"] == 2
    return bits(job)


@pytest.mark.long
def test_a_job_is_warned_saves_is_requeued_and_ends_with_the_same_bits(queue, straight, tmp_path):
    (job,) = submit_all(queue, tmp_path, STEPS, pace=PACE)
    job.until(lambda: job.rows("step"), "to train")
    (job.out / "exclude").write_text("node9\n")  # as a preflight names a bad node
    queue.run("scancel", "--batch", "--signal=USR1", job.number)  # as before the time limit
    job.wait("COMPLETED")
    stopped = job.rows("stopped")[0]["step"]
    assert 0 < stopped < STEPS, "it must have been interrupted"
    assert f"outcome: requeue: warned of the time limit; saved after step {stopped}" in job.text()
    assert [row["step"] for row in job.rows("start")] == [0, stopped]
    assert job.show("Restarts") == "1" and job.show("ExcNodeList") == "node9"
    assert "outcome: done: all steps are done" in job.text(), "one log for all starts"
    assert job.outcome()[0] == "done" and job.show("ExitCode") == "0:0"
    assert bits(job) == straight
    assert processes_with(f"SLURM_JOB_ID={job.number}\0") == []


@pytest.mark.rare
def test_a_link_of_a_chain_goes_on_where_the_one_before_stopped(queue, straight, tmp_path):
    links = submit_all(queue, tmp_path, STEPS, pace=PACE, words=["--chain=3"])
    links[0].until(lambda: links[0].saved() >= 5, "a checkpoint")
    queue.run("scancel", "--batch", "--signal=USR1", links[0].number)  # as before the time limit
    links[2].wait("COMPLETED")
    assert [link.show("ExitCode") for link in links] == ["75:0", "0:0", "0:0"]
    assert [link.show("Restarts") for link in links] == ["0"] * 3
    assert "outcome: requeue: warned of the time limit" in links[0].text()
    assert "nothing to do: the run is done" in links[2].text()
    (stopped,) = links[0].rows("stopped")
    assert [row["step"] for row in links[0].rows("start")] == [0, stopped["step"]]
    assert bits(links[1]) == straight


@pytest.mark.long
def test_an_exception_is_not_run_again(queue, tmp_path):
    (job,) = submit_all(queue, tmp_path, STEPS, options=("--data=/nowhere",))
    job.wait("FAILED", "COMPLETED")
    assert job.outcome()[0] == "failed" and "no such file or folder" in job.outcome()[1]
    assert job.show("JobState") == "FAILED" and job.show("ExitCode") == "1:0"
    assert job.show("Restarts") == "0" and not job.rows("start")


@pytest.mark.long
def test_without_a_batch_system_a_lost_rank_is_started_again(queue, straight, tmp_path):
    name = configure(tmp_path, STEPS, pace=PACE, ranks_per_node=2)
    job = Job(queue, 0, tmp_path, name, run=name)
    with ThreadPoolExecutor(1) as pool:
        said = pool.submit(submit, queue, tmp_path, 1, 10, site="local")
        wait_for(lambda: job.saved() >= 5 or said.done(), "a checkpoint")
        job.hurt(1)
        text = said.result()
    assert text.count("outcome: ") == 2 and "outcome: requeue: rank 1 on " in text
    first, again = job.rows("start")
    assert first["step"] == 0 and again["step"] >= 5 and job.outcome()[0] == "done"
    assert bits(job) == straight
