"""Each check across ranks is shown to fail on a staged fault, and to pass without one."""

import dataclasses
import json
import os
import queue
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from patience import PATIENCE

from mpitrain.cli.doctor import checks, facts, links
from mpitrain.cli.doctor.main import tell
from mpitrain.cli.preflight import link
from mpitrain.utils import rdma

ROOT = Path(__file__).resolve().parents[3]
VERSIONS = {"torch": "2.13.0", "numpy": "2.4.6"}


def sound(size=4):
    """Return the Facts of ranks on two nodes that have nothing wrong."""
    return [
        facts.Facts(
            rank=rank,
            size=size,
            told=size,
            host=f"node{rank // 2}",
            mask=(0, 1) if rank % 2 == 0 else (2, 3),
            threads=2,
            versions=VERSIONS,
            code="abc",
            mpi="MPICH 5",
            gpus=(f"GPU-{rank % 2}",),
            ports={"mlx5_0:1": 100 * links.GIGABIT, "eth0": links.GIGABIT},
            peer=f"node{1 - rank // 2}",
            link=0.0 if rank % 2 else 11e9,
            traffic=None if rank % 2 else rdma.NodeTraffic(1 << 20, None, 1000),
        )
        for rank in range(size)
    ]


def with_rank_3(**fault):
    ranks = sound()
    return [*ranks[:3], dataclasses.replace(ranks[3], **fault)]


def with_all(**fault):
    return [dataclasses.replace(rank, **fault) for rank in sound()]


# check: the ranks, the verdict, words of what was found, words of the remedy
FAULTS = {
    "world": (with_all(size=1), "FAIL", "counts 4 ranks, MPI sees 1", "--mpi=pmi2"),
    "mpi library": (with_rank_3(mpi="Open MPI 5"), "FAIL", "Open MPI 5 on rank 3", "LD_LIBRARY"),
    "shared memory": (with_all(shm_free=1 << 20), "WARN", "2 ranks need about 7 MiB", "shm-size"),
    "thread level": (with_rank_3(level=1), "WARN", "funneled", "MULTIPLE"),
    "masks": (
        [
            *sound()[:2],
            dataclasses.replace(sound()[2], threads=1),
            dataclasses.replace(sound()[3], mask=(2,)),
        ],
        "FAIL",
        "rank 3 on node1 has 2 threads on 1",
        "SRUN_CPUS_PER_TASK",
    ),
    "cores": (
        with_all(mask=(0, 1)),
        "WARN",
        "node0: 2 ranks x 2 threads = 4 on 2",
        "OMP_NUM_THREADS=1",
    ),
    "hyper-threads": (with_rank_3(siblings=((2, 3),)), "WARN", "rank 3", "nomultithread"),
    "gpus": (with_rank_3(gpus=("GPU-0",)), "FAIL", "ranks 2 and 3 on node1", "--gpu-bind=none"),
    "versions": (
        with_rank_3(versions={**VERSIONS, "torch": "2.8.0"}),
        "FAIL",
        "torch: 2.8.0 on rank 3, 2.13.0 on the others",
        "one environment",
    ),
    "code": (with_rank_3(code="xyz"), "FAIL", "xyz on rank 3", "install mpitrain once"),
    "clock": (with_rank_3(clock=-2.0, error=0.001), "WARN", "rank 3 on node1 is -2.0000", "ntp"),
    "ports": (
        with_rank_3(ports={"mlx5_0:1": 25 * links.GIGABIT}),
        "WARN",
        "mlx5_0:1 runs at 25 Gb/s on node1, elsewhere at 100 Gb/s",
        "exclude that node",
    ),
    "links": (
        with_all(link=2e9),
        "WARN",
        "node0 to node1: 16 Gb/s, of the 100 Gb/s of mlx5_0:1",
        "using TCP",
    ),
    "directory": (
        with_rank_3(writes="Read-only file system (30)"),
        "FAIL",
        "rank 3 on node1, .: Read-only",
        "--directory",
    ),
    "transport": (
        with_rank_3(rdma_ports=("mlx5_0:1",), traffic=rdma.NodeTraffic(1 << 22, 0, 3000)),
        "WARN",
        "TCP: node1 sent 4096 KiB; mlx5_0:1 counted 0",
        "LEVEL=serialized",
    ),
    "locked memory": (with_rank_3(memlock="64 KiB"), "WARN", "rank 3 on node1: 64", "ulimit -l"),
    "shared writes": (
        with_all(mount="lustre", one_file="bytes are lost"),
        "FAIL",
        "lustre, 2 nodes: concurrent writes to one file fail",
        "coherent=False",
    ),
    "locks": (with_rank_3(locks="No locks available (37)"), "WARN", "rank 3", "FILE_LOCKING"),
    "space": (with_rank_3(free=1 << 20), "WARN", "1 MiB free", "checkpoint needs"),
}


def verdicts(ranks):
    return {finding.check: finding for finding in checks.examine(ranks)}


def test_sound_ranks_pass_every_check():
    assert {finding.verdict for finding in checks.examine(sound())} == {"PASS"}


def test_every_check_has_a_staged_fault():
    assert set(FAULTS) == set(checks.CHECKS)


@pytest.mark.parametrize("check", FAULTS)
def test_a_check_finds_its_fault_and_no_other_check_does(check):
    ranks, verdict, found, remedy = FAULTS[check]
    findings = verdicts(ranks)
    assert findings[check].verdict == verdict
    assert found in findings[check].found and remedy in findings[check].remedy
    assert {name for name, f in findings.items() if f.verdict != "PASS"} == {check}


@pytest.mark.parametrize(
    "check, ranks, found",
    [
        (
            "masks",
            with_rank_3(mask=(1, 2, 3), threads=1),
            "ranks 2 and 3 on node1 share the cores 1",
        ),
        ("directory", with_rank_3(shared=False), "not the same directory on rank 0 and rank 3"),
        ("versions", with_rank_3(versions={"numpy": "2.4.6"}), "torch: none on rank 3"),
    ],
)
def test_a_check_finds_its_other_faults(check, ranks, found):
    finding = verdicts(ranks)[check]
    assert finding.verdict != "PASS" and found in finding.found


def test_the_checks_read_each_mask_a_few_times_however_many_ranks_there_are():
    reads = []

    class Mask(tuple):
        def __iter__(self):
            reads.append(1)
            return super().__iter__()

    ranks = [
        facts.Facts(rank=rank, host=f"node{rank // 257}", mask=Mask(range(300)))
        for rank in range(2 * 257)
    ]
    findings = {finding.check: finding for finding in checks.examine(ranks)}
    assert findings["masks"].verdict == "PASS" and len(reads) <= 4 * len(ranks)
    assert "node0 has 257 ranks; shared memory supports 256" in findings["shared memory"].found


def test_more_ranks_than_cores_are_not_told_to_take_fewer_threads():
    ranks = [dataclasses.replace(rank, mask=(0,), threads=1) for rank in sound()]
    assert verdicts(ranks)["cores"].remedy == "start at most 1 ranks on that host"


def test_a_clock_that_may_be_right_is_not_blamed():
    assert verdicts(with_rank_3(clock=2.0, error=1.9))["clock"].verdict == "PASS"


def test_a_directory_that_refuses_is_told_with_the_system_s_word():
    assert facts.write("/proc") and "(" in facts.lock("/proc")
    assert facts.space("/no/such") == 0


def test_a_good_directory_is_left_as_it_was(tmp_path):
    assert facts.write(tmp_path) == facts.lock(tmp_path) == ""
    assert os.listdir(tmp_path) == []


def test_hardware_threads_are_grouped_by_their_core(tmp_path):
    for core, group in enumerate(("0,2", "1,3", "0,2", "1,3")):
        folder = tmp_path / f"cpu{core}" / "topology"
        folder.mkdir(parents=True)
        (folder / "thread_siblings_list").write_text(group + "\n")
    assert facts.siblings((0, 1, 2, 3), tmp_path) == ((0, 2), (1, 3))
    assert facts.siblings((0, 1), tmp_path) == ()


def test_ports_that_are_up_are_read_with_their_speed(tmp_path):
    for name, text in {
        "infiniband/mlx5_0/ports/1/state": "4: ACTIVE",
        "net/eth0/speed": "25000",
        "infiniband/mlx5_0/ports/1/rate": "200 Gb/sec (4X HDR)",
        "net/eth0/operstate": "up",
        "infiniband/mlx5_1/ports/1/state": "1: DOWN",
        "net/eth1/speed": "-1",
        "infiniband/mlx5_1/ports/1/rate": "10 Gb/sec (4X SDR)",
        "net/eth1/operstate": "down",
        "net/lo/operstate": "unknown",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert links.ports(tmp_path) == {"mlx5_0:1": 25e9, "eth0": 3.125e9}


@pytest.mark.parametrize("slow", [0, 1])
def test_both_ends_of_a_slow_link_leave_after_the_same_try(slow, monkeypatch):
    """One end's time is over before the other's: neither may wait for what never comes."""
    ends = Pipe.pair()
    monkeypatch.setattr(link, "TRIES", 3)
    threads = [
        threading.Thread(
            target=link.exchange,
            daemon=True,
            args=(ends[i], 1 - i, i == 0, -1.0 if i == slow else 60.0),
        )
        for i in range(2)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(PATIENCE)
        assert not thread.is_alive()
    assert [end.sent for end in ends] == [1, 1]


class Pipe:
    """One end of what mpi4py offers to two ranks, for threads."""

    def __init__(self, out, back):
        self.out, self.back, self.sent = out, back, 0

    @classmethod
    def pair(cls):
        one, other = queue.Queue(), queue.Queue()
        return cls(one, other), cls(other, one)

    def Send(self, data, peer):
        self.sent += 1
        self.out.put(None)

    def Recv(self, data, peer):
        self.back.get()

    def sendrecv(self, value, dest, source):
        self.out.put(value)
        return self.back.get()


@pytest.mark.long
def test_a_process_that_its_launcher_counts_among_four_is_told_so():
    """As with another MPI's mpiexec, or srun with the wrong --mpi: each rank is alone."""
    told = subprocess.run(
        [sys.executable, "-m", "mpitrain", "doctor", "--mpi"],
        check=False,
        env={
            **os.environ,
            "OMPI_COMM_WORLD_RANK": "0",
            "OMPI_COMM_WORLD_SIZE": "4",
            "PYTHONPATH": str(ROOT),
        },
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        stdin=subprocess.DEVNULL,
    )
    assert told.returncode == 1, told.stderr
    assert "FAIL  world          the launcher counts 4 ranks, MPI sees 1" in told.stdout


def test_the_digest_changes_with_the_sources(tmp_path, monkeypatch):
    here = facts.digest()
    (tmp_path / "a.py").write_text("x = 1\n")
    (tmp_path / "b").mkdir()
    monkeypatch.setattr(facts, "__file__", str(tmp_path / "cli" / "b" / "facts.py"))
    one = facts.digest()
    (tmp_path / "a.py").write_text("x = 2\n")
    assert len({here, one, facts.digest()}) == 3


def test_a_node_without_a_gpu_is_named_unless_the_job_has_none():
    verdict, found, _ = checks.check_gpus(with_rank_3(gpus=()))
    assert verdict == "FAIL" and "node1" in found and "node0" not in found
    assert checks.check_gpus(with_all(gpus=()))[0] == "PASS"


def test_granted_gpus_whose_driver_fails_on_all_nodes_are_reported(monkeypatch):
    def fail(index):
        raise RuntimeError("CUDA unknown error")

    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "2")
    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    monkeypatch.setattr("torch.cuda.device_count", lambda: 2)
    monkeypatch.setattr("torch.cuda.get_device_properties", fail)
    verdict, found, _ = checks.check_gpus([facts.Facts(**facts.torch_facts())])
    assert verdict == "FAIL" and "node1, although Slurm has granted" in found


def test_a_check_that_has_nothing_to_measure_is_skipped():
    one_node = with_all(ports={}, link=0.0, traffic=None)[:2]
    skipped = [x.check for x in checks.examine(one_node) if x.verdict == "SKIP"]
    assert skipped == ["clock", "ports", "links", "transport"]


def test_a_script_finds_that_a_single_node_passes_every_check(capsys):
    one_node = with_all(ports={}, link=0.0, traffic=None)[:2]
    tell({}, checks.examine(one_node)[1:], as_json=True)  # `world` expects all four ranks
    findings = json.loads(capsys.readouterr().out)["findings"]
    assert {finding["verdict"] for finding in findings} == {"PASS"}


def test_clocks_that_agree_are_described_by_their_largest_distance():
    found = verdicts(with_rank_3(clock=-0.002, error=0.001))["clock"].found
    assert found == "all clocks are within 3.00 ms of rank 0's"
