"""Lightning programs, with and without MPITrainStrategy, in jobs of `mpitrain submit`."""

import sys
from collections import defaultdict

import pytest
from slurm.job import HERE, Job

LIT = str(HERE / "programs" / "lit.py")


def samples(job):
    """Return {(start, epoch): the samples that all ranks together trained on}."""
    found = defaultdict(list)
    for path in job.out.glob("samples.*"):
        for line in path.read_text().splitlines():
            start, epoch, *batch = map(int, line.split())
            found[start, epoch] += batch
    return {key: sorted(values) for key, values in found.items()}


def assert_resumed_exactly(job, stops):
    assert len(list(job.out.glob("stopped-*.ckpt"))) == stops
    assert (job.out / "resumed.bytes").read_bytes() == (job.out / "straight.bytes").read_bytes()


def test_lightning_with_workers_survives_a_warning_and_a_preemption(slurm, tmp_path):
    program = [str(HERE / "programs" / "lit_strategy.py"), "{run_dir}", "2", "2"]
    job = slurm.submit(tmp_path, 0, pace=0.5, program=program)
    job.until((job.out / "training.0").exists, "training")
    slurm.run("scancel", "--batch", "--signal=USR1", job.number)  # as before the time limit
    job.until((job.out / "training.1").exists, "training again")
    slurm.run("srun", "--partition=urgent", "--nodes=3", "--exclusive", "true")
    job.wait("COMPLETED")
    log = job.text()
    assert "outcome: requeue: warned" in log and "outcome: requeue: preempted" in log, log
    assert log.count(" is saved in ") == 2 and "auto-requeue signal" not in log, log
    assert_resumed_exactly(job, 2)


@pytest.mark.rare
def test_lightning_with_the_strategy_survives_time_limits(slurm, tmp_path):
    stops = 2
    program = [str(HERE / "programs" / "lit_strategy.py"), "{run_dir}", "2", str(stops)]
    job = slurm.submit(tmp_path, 0, pace=0.5, program=program, minutes=2, warn_seconds=0)
    job.until(lambda: job.text().count("outcome: requeue") >= stops, "the stops")
    slurm.run("scontrol", "update", f"JobId={job.number}", "TimeLimit=10")
    job.until_said("outcome: done")
    job.wait("COMPLETED")
    assert job.restarts() == stops and "auto-requeue signal" not in job.text(), job.text()
    assert_resumed_exactly(job, stops)


@pytest.mark.rare
def test_lightning_with_the_strategy_requeues_itself_in_a_plain_batch_script(slurm, tmp_path):
    program = f"{sys.executable} {HERE / 'programs' / 'lit_strategy.py'} {tmp_path} 1 2"
    options = ["--parsable", "--ntasks-per-node=1", "--job-name=lit", "--output=%x-%j.log"]
    options += ["--requeue", "--open-mode=append", f"--wrap=PACE=0.5 srun {program}"]
    job = Job(slurm, int(slurm.run("sbatch", *options, cwd=tmp_path)), tmp_path, "lit")
    for start in (0, 1):
        job.until((tmp_path / f"training.{start}").exists, "training")
        slurm.run("scancel", "--signal=USR1", job.number)
    job.until((tmp_path / "straight.bytes").exists, "the end")
    job.wait("COMPLETED")
    assert job.text().count("Handling auto-requeue signal") == 2, job.text()
    assert (tmp_path / "resumed.bytes").read_bytes() == (tmp_path / "straight.bytes").read_bytes()


@pytest.mark.rare
@pytest.mark.parametrize("nodes, devices", [(1, 2), (3, 1)])
def test_lightning_trains_on_every_sample_and_requeues_itself_when_warned(
    slurm, tmp_path, nodes, devices
):
    job = slurm.submit(
        tmp_path,
        0,
        nodes=nodes,
        ranks_per_node=devices,
        program=[LIT, "{run_dir}", str(devices), str(nodes), "wait"],
    )
    job.until(lambda: len(list(job.out.glob("waiting.*"))) == nodes * devices, "the second epoch")
    slurm.run("scancel", "--batch", "--signal=USR1", job.number)  # as before the time limit
    job.until_said("outcome: done")
    job.wait("COMPLETED")
    assert "Handling auto-requeue signal" in job.text()
    seen = samples(job)  # how much of the interrupted epoch is repeated is Lightning's choice
    assert seen[0, 0] == seen[1, 2] == list(range(12)) and (1, 0) not in seen, job.text()


@pytest.mark.rare
@pytest.mark.parametrize("program", [[LIT], ["--", sys.executable, LIT]], ids=["script", "any"])
def test_lightning_may_have_more_ranks_than_the_job_has_tasks(slurm, tmp_path, program):
    command = [sys.executable, "-m", "mpitrain", "launch", "-n", "3", *program, tmp_path, "3", "1"]
    number = slurm.run(
        "sbatch",
        "--parsable",
        "--ntasks=1",
        "--cpus-per-task=2",
        "--job-name=lit",
        "--output=%x-%j.log",
        f"--wrap={' '.join(map(str, command))}",
        cwd=tmp_path,
    )
    job = Job(slurm, int(number), tmp_path, "lit")
    job.out = tmp_path
    job.wait("COMPLETED")
    assert samples(job) == dict.fromkeys([(0, 0), (0, 1), (0, 2)], list(range(12))), job.text()
