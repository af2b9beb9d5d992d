"""Collectives over RDMA verbs, and what is reported when the fabric is not set up for them."""

import json
import re
from pathlib import Path

import pytest

INIT = Path(__file__).resolve().parent / "programs" / "init.py"
TCP = ["OMPI_MCA_pml=ob1", "OMPI_MCA_btl=self,tcp"]


def test_all_reduces_are_exact_and_send_the_packets_of_their_formulas(shared_launch):
    packets = json.loads(re.search("packets: (.*)", shared_launch)[1])

    size, nodes, message = 4, 2, (4 << 20) / 4096
    expected = {
        "ring": 2 * (size - 1) / size * message,  # one link of the ring leaves a node
        "recursive_doubling": size / nodes * message,  # each rank, in one round
        "hierarchical": 2 * (nodes - 1) / nodes * message,
    }
    for algorithm, payload in expected.items():  # the rest: acknowledgements, requests, barriers
        assert payload <= packets[algorithm] <= 1.1 * payload, packets
    assert "over TCP" not in shared_launch and "ulimit" not in shared_launch


def test_workers_are_forked_and_neither_they_nor_the_sums_are_corrupted(shared_launch):
    assert shared_launch.count("workers started by fork.") == 4 and "MPI_Init" not in shared_launch


@pytest.mark.rare
def test_a_job_over_tcp_is_warned_once(bed):
    output = bed.launch("init.py", env=TCP, ppn=2)
    assert output.count("goes over TCP although the RDMA port rxe0:1 is active") == 1


@pytest.mark.rare
@pytest.mark.parametrize(
    "env, mount, transport",
    [([], "/nfs4", "PASS +transport +RDMA: "), (TCP, "/nfs3", "WARN +transport +TCP: ")],
)
def test_the_doctor_names_the_transport_and_finds_lost_writes(bed, env, mount, transport):
    output = bed.run(
        bed.launch_command("-m", "mpitrain", "doctor", "--mpi", "--directory", mount, env=env)
    )
    assert re.search(transport, output)
    assert re.search("PASS +shared writes +nfs4?, 2 nodes: .* are lost.* one writer", output)


@pytest.mark.rare
def test_a_low_soft_limit_on_locked_memory_is_raised(bed):
    output = bed.launch("init.py", mpi="mpich", env=["prlimit", "--memlock=65536:"])
    assert "ulimit" not in output and "over TCP" not in output


@pytest.mark.rare
def test_a_low_hard_limit_on_locked_memory_is_named_and_ends_the_job(bed):
    launch = bed.launch_command(
        INIT, mpi="mpich", env=["MPITRAIN_TIMEOUT=20", "prlimit", "--memlock=65536"]
    )
    output = bed.run(f"{launch} 2>&1 | grep mpitrain; exit $PIPESTATUS", code=1)
    assert re.search(
        r"MPI_Init has not returned after 20 s; locked memory is limited to 64 KiB",
        output.splitlines()[-1],
    )


@pytest.mark.rare
@pytest.mark.parametrize("mpi", ["openmpi", "mpich"])
def test_a_run_is_done_although_mpi_finalize_hangs_on_the_other_node(bed, mpi):
    program = INIT.parents[2] / "system" / "programs" / "deadlines.py"
    launch = bed.launch_command(program, "finalize", mpi=mpi)
    output = bed.run(f"MPITRAIN_FINALIZE_TIMEOUT=3 {launch} && cat run/outcome run/ended.1")
    assert "MPI_Finalize has not returned after 3 s" in output and "\ndone\n" in output
