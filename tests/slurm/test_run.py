"""`mt.Run` on a real Slurm. The oracle is plain torch in one process, which skips the NaN batch."""

import sys

import pytest
import torch
from run_programs import plain_torch
from slurm.job import HERE
from slurm.programs.unattended import EPOCHS, NAN_AT

from mpitrain.cli.launcher.command import find_mpi

PROGRAM = str(HERE / "programs" / "unattended.py")


def assert_weights(folder):
    expected = plain_torch(EPOCHS, skipped=[NAN_AT])
    torch.testing.assert_close(torch.load(folder / "weights.pt"), expected, rtol=0, atol=1e-12)
    assert (expected - plain_torch(EPOCHS)).abs().max() > 1e-6


@pytest.mark.waits
def test_a_job_survives_a_time_limit_a_killed_rank_and_a_nan_batch(slurm, tmp_path):
    job = slurm.submit(tmp_path, 0, minutes=1, warn_seconds=0, program=[PROGRAM])
    job.until_said("outcome: requeue")
    # On a busy machine, each later start would use up its minute too.
    slurm.run("scontrol", "update", f"JobId={job.number}", "TimeLimit=10")
    job.wait("COMPLETED")

    log = job.text()
    events = "requeue: the time limit is near", "requeue: rank 1 on ", "rank 1 logged loss=nan"
    assert all(event in log for event in events) and job.outcome()[0] == "done", log
    assert job.rows("start")[1]["step"] == job.rows("stopped")[0]["step"] > 0
    (rollback,) = job.rows("rollback")
    assert (rollback["batches"], rollback["ranks"]) == ([list(NAN_AT)], [1])
    assert_weights(tmp_path)
    report = slurm.run(sys.executable, "-m", "mpitrain", "report", job.out)
    assert f"{len(job.rows('start'))} starts" in report and "lost in total" in report, report


def test_under_plain_srun_a_run_has_a_directory_of_its_job(slurm, tmp_path):
    plugin = "pmix" if find_mpi().vendor == "Open MPI" else "pmi2"
    words = "srun", f"--mpi={plugin}", "--nodes=2", "--time=5", sys.executable, PROGRAM, "--calm"
    slurm.run(*words, cwd=tmp_path)
    assert_weights(tmp_path)
    assert len(list(tmp_path.glob("runs/slurm-*/metrics.jsonl"))) == 1
