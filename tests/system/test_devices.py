"""Which GPU a rank takes, told by torch's calls: there need be none."""

import pytest
from launched import PROGRAMS, mpitrain


@pytest.mark.long
@pytest.mark.parametrize("gpus, ranks", [(2, 3), pytest.param(4, 2, marks=pytest.mark.rare)])
def test_each_rank_takes_its_gpu_before_mpi_begins(environ, gpus, ranks):
    ended = mpitrain(
        "launch", "-n", ranks, "--no-tag-output", PROGRAMS / "gpu.py", gpus, environ=environ, code=0
    )
    assert sorted(line for line in ended.stdout.splitlines() if line.startswith("rank")) == [
        f"rank {rank} cuda:{rank % gpus} before MPI" for rank in range(ranks)
    ]


@pytest.mark.long
@pytest.mark.parametrize(
    "start", ["import mpitrain; mpitrain.init()", "torch.distributed.init_process_group('gloo')"]
)
def test_a_job_whose_torch_sees_no_granted_gpu_stops_before_training(environ, tmp_path, start):
    (tmp_path / "train.py").write_text(f"import torch; {start}; print('training')")
    granted = {"SLURM_JOB_ID": "7", "SLURMD_NODENAME": "node", "SLURM_GPUS_ON_NODE": "4"}
    environ = environ | granted | {"CUDA_VISIBLE_DEVICES": "99"}
    ended = mpitrain("launch", "-n", 1, tmp_path / "train.py", environ=environ, code=1)
    assert "granted GPUs (SLURM_GPUS_ON_NODE=4), but would train on CPUs" in ended.stderr
    assert "training" not in ended.stdout
