"""Restarts inside a Slurm job, with a few of the faults of `make soak`. Checks: see `recovery`."""

import pytest
from slurm.recovery import KILL, LOSS, SHORT_TIMEOUT, STOP, Fault, Plan, Trial, undisturbed


@pytest.mark.waits
def test_a_job_recovers_in_its_allocation_from_each_kind_of_fault(slurm, tmp_path):
    faults = [
        Fault(STOP, "snapshot", rank=1, step=5, timeout=SHORT_TIMEOUT),
        Fault(LOSS, "forward", rank=1, step=10),
        Fault(KILL, "start-up", rank=0),
        Fault(KILL, "backward", rank=1, step=17),
    ]
    plan = Plan(nodes=2, spare_nodes=1, faults=faults, stage_env=True)
    reference = undisturbed(slurm, tmp_path / "undisturbed", plan.nodes, plan.steps)
    trial = Trial(slurm, tmp_path / "faults", plan)
    trial.run()
    verdicts = trial.check(reference)
    assert [verdict for verdict in verdicts if verdict.problems] == [], trial.job.text()
    assert [v.remedy for v in verdicts[:-1]] == ["restart", "spare node", "restart", "restart"]
    (prefix,) = {event["prefix"] for event in trial.events("start")}
    assert prefix.startswith(f"/dev/shm/staged-{trial.job.number}/")
