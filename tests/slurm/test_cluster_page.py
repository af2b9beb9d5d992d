"""The jobs of docs/cluster.md, with one CPU rank on each of two nodes."""

import re
import sys

import pytest
from slurm.job import ROOT, Job

PAGE = (ROOT / "docs" / "cluster.md").read_text()
# What the emulated nodes lack. Their GPUs exist only for Slurm.
SMALLER = {
    "ACCOUNT": "root",
    "PARTITION": "train",
    "module load": "export MPITRAIN_ALLOW_CPU=1; true",
    "per-node=4": "per-node=1",
    "cpus-per-task=8": "cpus-per-task=1",
    "ranks_per_node = 4": "ranks_per_node = 1\ncpus_per_rank = 1",
    "preflight = false": "preflight = false\nranks_per_node = 1\ncpus_per_rank = 1",
}


def copy_from_page(first_line, path):
    text = re.search(rf"```\w+\n({first_line}\n.*?)```", PAGE, re.DOTALL)[1]
    for old, new in SMALLER.items():
        text = text.replace(old, new)
    path.write_text(text)


@pytest.fixture
def folder(tmp_path):
    copy_from_page("# train.py", tmp_path / "train.py")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    return tmp_path


def sbatch(slurm, folder, *options):
    copy_from_page("#!/bin/bash", folder / "train.sbatch")
    number = int(slurm.run("sbatch", "--parsable", *options, "train.sbatch", cwd=folder))
    job = Job(slurm, number, folder, "mine", "mine")
    job.log = folder / f"slurm-{number}.out"
    return job


def submit(slurm, folder, name, allows_cpu=True):
    """Run the page's command for NAME.toml, and return the job's number."""
    copy_from_page(f"# {name}.toml", path := folder / f"{name}.toml")
    path.write_text(path.read_text().replace("ALLOW_CPU=1", f"ALLOW_CPU={allows_cpu:d}"))
    command = re.search(rf"^mpitrain submit {name}.toml .*", PAGE, re.MULTILINE)[0]
    said = slurm.run(sys.executable, "-m", *command.split(), cwd=folder)
    return int(re.search(r"submitted (\d+):", said)[1])


def until_it_trains(job, start):
    job.until_said(rf"(?s)(2 ranks on cpu, starting at step .*){{{start}}}saved step")


def assert_resumed_from_the_requested_save(job):
    first, second = job.text().split("starting at step ")[1:]
    saved = re.findall(r"saved step (\d+)", first)[-1]
    assert int(saved) % 1000, "this was a regular save"
    assert second.split()[0] == saved and job.restarts() == 1, job.text()


@pytest.mark.waits
def test_the_sbatch_script_continues_after_the_warning_and_ends_on_scancel(slurm, folder):
    job = sbatch(slurm, folder)
    until_it_trains(job, start=1)

    slurm.run("scancel", "--batch", "--signal=USR1", job.number)
    until_it_trains(job, start=2)
    slurm.run("scancel", job.number)
    job.until_gone("CANCELLED")

    assert_resumed_from_the_requested_save(job)
    assert job.outcome()[0] == "stop" and job.show("ExitCode") == "76:0"


@pytest.mark.waits
def test_a_job_whose_torch_sees_none_of_its_gpus_ends_before_training(slurm, folder):
    job = Job(slurm, submit(slurm, folder, "job", allows_cpu=False), folder, "mine", "mine")

    job.wait("FAILED")

    verdict, cause = job.outcome()
    assert verdict == "failed" and "granted GPUs (SLURM_GPUS_ON_NODE=1)" in cause, job.text()
    assert job.restarts() == 0 and "starting at step" not in job.text()


@pytest.mark.rare
def test_slurm_warns_the_sbatch_script_before_its_time_limit(slurm, folder):
    job = sbatch(slurm, folder, "--time=5")

    until_it_trains(job, start=2)
    slurm.ask(1, job, "stop")
    job.until_gone("FAILED")  # as Slurm calls exit code 76

    assert_resumed_from_the_requested_save(job)
    assert job.outcome()[0] == "stop"


@pytest.mark.rare
def test_the_submitted_job_has_gpus_and_continues_after_the_warning(slurm, folder):
    job = Job(slurm, submit(slurm, folder, "job"), folder, "mine", "mine")
    until_it_trains(job, start=1)

    slurm.run("scancel", "--batch", "--signal=USR1", job.number)
    until_it_trains(job, start=2)
    slurm.ask(1, job, "stop")
    job.until_gone("FAILED")

    assert_resumed_from_the_requested_save(job)
    assert re.fullmatch(r"gres.gpu:1", job.show("TresPerNode"))


@pytest.mark.rare
def test_the_doctor_reports_tcp_and_the_gpus_that_slurm_only_pretends(slurm, folder):
    job = Job(slurm, submit(slurm, folder, "doctor", allows_cpu=False), folder, "doctor")

    job.wait("FAILED")

    assert re.findall(r"FAIL  (\w+)", job.text()) == ["gpus"]
    assert re.search(r"PASS +transport +TCP", job.text())
