"""The guide's first job on a cluster."""

import re

from slurm.job import ROOT, Job, submit

from mpitrain.cli.doctor.training import CHECKS


def test_the_doctors_job_trains_on_two_nodes(slurm, tmp_path):
    config = (ROOT / "jobs" / "doctor.toml").read_text()
    (tmp_path / "run.toml").write_text(config + "ranks_per_node = 1\n")

    number = re.search(r"submitted (\d+):", submit(slurm, tmp_path, 2, 15))[1]
    job = Job(slurm, int(number), tmp_path, "doctor")
    job.wait("COMPLETED")

    log = job.text()
    assert [x for x in CHECKS if f"PASS  {x} " not in log] == ["triton", "device memory"], log
    assert re.search(r"PASS +init +2 ranks on 2 nodes", log)
    assert re.search(r"PASS +transport +TCP", log)
    assert not list(job.out.glob("*mpitrain-doctor*"))
