"""jobs/finetune.py, a program with the Trainer of Transformers, in a job of `mpitrain submit`."""

import re

import tiny_gpt2
from slurm.job import HERE

METHOD = ["--compressor=int8", "--synchronizer=diloco(every=5)", "--accumulate=2", "--steps=24"]


def test_transformers_survives_a_time_limit_and_ends_with_the_same_bits(slurm, tmp_path):
    program = [str(HERE / "programs" / "finetune_warned.py"), "{run_dir}"]
    job = slurm.submit(tmp_path, 0, program=[*program, *tiny_gpt2.arguments(tmp_path), *METHOD])
    job.until((job.out / "waiting").exists, "to train")
    assert not (job.out / "model").exists()
    slurm.run("scancel", "--signal=USR1", job.number)  # to the ranks and their loader workers
    slurm.run("scancel", "--batch", "--signal=USR1", job.number)  # as before the time limit
    job.until_said("outcome: done")
    job.wait("COMPLETED")
    (step,) = map(int, re.findall(r"resuming from \S+checkpoint-(\d+)", job.text()))
    assert 0 < step < 24 and job.restarts() == 1, job.text()
    resumed, straight = (
        (folder / "model" / "model.safetensors").read_bytes()
        for folder in (job.out, job.out / "straight")
    )
    assert resumed == straight
