"""DDP, the hook, both adapters and HSDP over torch's ProcessGroupNCCL. See torch_cases.py.

Cases share a launch, because importing torch takes longer than they do.
"""

import functools
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM, TIMEOUT = Path(__file__).with_name("torch_cases.py"), 450
WRONG = "ranks_that_differ_in_count"
LAUNCHES = {  # by number of ranks
    2: [
        "int8_matches_gloo",
        "a_second_communicator_waits_for_the_first",
        "all_phases_overlap_backward",
        "the_hooks_future_makes_another_stream_wait",
        "steps_and_rounds_do_not_wait_for_the_gpu",
        "the_hook_reads_its_replica_check_late",
        "flags_use_nccl_if_gloo_cannot_connect",
        "auto_compresses_if_dense_steps_take_the_gpu_longer",
        "local_steps_take_sparse_gradients",
        "sparse_gradients_are_refused",
        "fsdp_offloads_gradients_asynchronously",
        "fsdp_does_not_wait_for_its_own_streams",
        "torchs_checkpoints_hold_the_state",
        "lightning_stops_resumes_and_matches_gloo",
        "transformers_stops_resumes_and_matches_gloo",
        "the_doctor_passes_the_adapters",
        "the_python_reducer_is_refused",  # late, because DDP then changes torch's settings
        WRONG,
    ],
    3: [
        "plain_ddp_matches_one_process",
        "compressors_match_gloo",
        "synchronizers_match_gloo",
        "should_stop_does_not_touch_the_gpu",
        "all_ranks_stop_in_the_same_step",
    ],
    4: [
        "hsdp_resumes_and_matches_one_process",
        "hsdp_methods_resume_and_match_gloo",
        "tensor_and_pipeline_parallelism_match_one_process",
        "all_phases_overlap_backward",
        "shards_may_be_uneven_or_empty",
        "nodes_reduce_scatter_and_save_as_over_gloo",
        "nodes_and_shards_do_not_wait_for_the_gpu",
        "unequal_nodes_of_a_subgroup_match_gloo",
    ],
}


@pytest.fixture(scope="module")
def launch(tmp_path_factory):
    @functools.cache
    def run(size):
        folder = tmp_path_factory.mktemp("nccl")
        command = ["timeout", "--kill-after=40", str(TIMEOUT), sys.executable, "-m", "mpitrain"]
        command += ["launch", "-n", str(size), "-m", "stand_in.kernels", PROGRAM, folder]
        command += LAUNCHES[size]
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        return folder, result

    return run


@pytest.mark.parametrize(
    ("size", "case"),
    [(size, case) for size, cases in LAUNCHES.items() for case in cases if case != WRONG],
)
def test_over_nccl(launch, size, case):
    folder, result = launch(size)

    assert len(list(folder.glob(f"{case}.*.passed"))) == size, result.stderr
    if case == LAUNCHES[size][-1]:
        assert result.returncode == 0, result.stderr
        assert "destroy_process_group() was not called" not in result.stderr


def test_a_wrong_torch_program_is_aborted(launch):
    _, result = launch(2)

    assert result.returncode != 0
    assert "ncclAllReduce(count=2, dtype=float32, op=sum) on rank 1" in result.stderr
