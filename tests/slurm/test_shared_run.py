"""The tasks of an array train one shared run, on a partition whose jobs can be preempted."""

import json
from collections import defaultdict

import pytest
from slurm.job import HERE, wait_for


@pytest.fixture(autouse=True)
def no_grace_time(slurm):
    """As by default. A job of one node has no step to signal, and would train through it."""
    slurm.run("scontrol", "update", "PartitionName=train", "GraceTime=0")
    yield
    slurm.run("scontrol", "update", "PartitionName=train", "GraceTime=60")


def test_an_array_finishes_one_run_despite_preemption_scancel_and_kill(slurm, tmp_path):
    run = tmp_path / "big run"
    array = slurm.submit(
        tmp_path,
        0,
        nodes=1,
        words=["--array", 5],
        program=[str(HERE / "programs" / "shared.py"), "{shared_run}"],
        shared_run=run.name,
        cpus_per_rank=2,  # a node for each
        directives=["--hold"],  # tasks 3 and 4 stay in the queue until another task cancels them
    )

    def verdicts():
        return [json.loads(x.read_text()) for x in run.glob("verdicts/*") if x.name.isdecimal()]

    def starts(key, task):
        """Return the names under which a task is in the verdicts' `key`."""
        names = {name for verdict in verdicts() for name in verdict[key]}
        return {name for name in names if name.startswith(f"{array.number}_{task}-")}

    def logs():
        return "\n".join(f"{log.name}:\n{log.read_text()}" for log in tmp_path.glob("*.log"))

    def queue():
        return slurm.run("squeue", "--noheader", "--array", "--format=%r").splitlines()

    def until(happened, what):
        wait_for(happened, what, logs, lambda: all("Held" in why for why in queue()), every=0.3)

    assert len(queue()) == 5
    slurm.run("scontrol", "release", f"{array.number}_[0-2]")
    until(lambda: any(len(each["counted"]) == 3 for each in verdicts()), "a round of three jobs")
    preempted, cancelled, killed = (slurm.tasks(array)[task] for task in range(3))

    node = preempted.show("BatchHost")
    slurm.run("srun", "--partition=urgent", f"--nodelist={node}", "--exclusive", "true")
    killed.hurt(0)
    until(lambda: starts("left_out", 2), "a round without the killed job")
    slurm.run("scancel", f"{array.number}_1")
    until(lambda: len(starts("counted", 0)) > 1, "the preempted task to count again")
    until(lambda: len(starts("counted", 2)) > 1, "the killed task to count again")
    (tmp_path / "fast").touch()
    until(lambda: not queue(), "an empty queue")

    assert (run / "finished").exists(), logs()
    assert "DUE TO PREEMPTION" in preempted.text()
    assert preempted.outcome()[0] == killed.outcome()[0] == "done", logs()
    assert cancelled.outcome()[0] == "stop" and cancelled.restarts() == 0, logs()
    assert len(list(tmp_path.glob("*.log"))) == 3
    assert_one_run(tmp_path, verdicts())


def assert_one_run(folder, verdicts):
    """Compare the verdicts with what the jobs themselves have noted."""
    counted = {(job, each["round"]) for each in verdicts for job in each["counted"]}
    weights, indices = defaultdict(set), []
    for path in folder.glob("*.notes"):
        for row in map(json.loads, path.read_text().splitlines()):
            if "weights" in row:
                weights[row["round"]].add(tuple(row["weights"]))
            elif (path.stem, row["round"]) in counted:
                indices += row["indices"]
    assert all(len(seen) == 1 for seen in weights.values()), weights
    assert weights[min(weights)] != weights[max(weights)]
    assert len(set(indices)) == len(indices) == max(each["samples"] for each in verdicts) >= 10_000
