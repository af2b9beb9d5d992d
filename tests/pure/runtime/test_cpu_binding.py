"""Which cores a rank keeps if OpenMP binds threads; tests/system has the real launches."""

import os
import subprocess
import sys

import pytest

from mpitrain.runtime import cpu_binding
from mpitrain.runtime.cpu_binding import Binding
from mpitrain.utils import cpu_share

CLOSE = {"OMP_PROC_BIND": "close"}
SRUN = {**CLOSE, "SLURM_CPU_BIND_TYPE": "mask_cpu:"}


@pytest.fixture(autouse=True)
def node(tmp_path, monkeypatch):
    """Two sockets of four cores. CPUs n and n + 8 are one core, and the odd ones one socket."""
    for cpu in range(16):
        (folder := tmp_path / f"cpu{cpu}" / "topology").mkdir(parents=True)
        (folder / "physical_package_id").write_text(str(cpu % 2))
        (folder / "thread_siblings_list").write_text(f"{cpu % 8},{cpu % 8 + 8}")
    monkeypatch.setattr(cpu_binding, "TOPOLOGY", tmp_path)


@pytest.fixture
def moves(monkeypatch):
    monkeypatch.setattr(cpu_binding, "_move_threads", (found := []).append)
    return found


def shares(masks):
    masks = list(map(frozenset, masks))
    return [sorted(cpu_binding.find_share(masks, rank)) for rank in range(len(masks))]


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, False),
        ({"OMP_PROC_BIND": " Spread,close"}, True),
        ({"OMP_PLACES": "cores(4)"}, True),
        ({"OMP_PLACES": "cores", "OMP_PROC_BIND": "FALSE"}, False),
        ({**CLOSE, "OMP_PLACES": "{0:4},{4:4}"}, False),
        ({**CLOSE, "GOMP_CPU_AFFINITY": "0-3"}, False),
    ],
)
def test_only_cores_that_openmp_chooses_are_divided(variables, expected):
    assert cpu_binding.is_requested(variables) is expected


def test_shares_keep_cores_and_sockets_whole_and_stay_within_their_mask():
    assert shares([range(16)] * 2) == [[*range(0, 16, 2)], [*range(1, 16, 2)]]
    assert shares([[0, 2, 8, 10], [1, 3], [0, 2, 8, 10]]) == [[0, 8], [1, 3], [2, 10]]
    assert shares([[4, 6]] * 5) == [[4], [4], [4], [6], [6]]


@pytest.mark.parametrize("count", range(1, 17))
def test_every_rank_gets_a_cpu_of_its_own_for_each_thread(count):
    found = shares([range(16)] * count)
    assert sorted(sum(found, [])) == list(range(16))
    assert min(map(len, found)) >= 16 // count


@pytest.mark.parametrize(
    ("mask", "launcher", "variables", "expected"),
    [
        ({0, 2}, {0, 2}, CLOSE, [{2}]),  # taskset mpiexec
        ({0, 2}, {0, 2}, {}, []),
        ({0, 2}, {0, 1, 2, 3}, CLOSE, []),  # mpiexec -bind-to
        ({0, 2}, None, {**SRUN, "SLURM_CPU_BIND_LIST": "5"}, [{2}]),
        ({0, 2}, None, {**SRUN, "SLURM_CPU_BIND_LIST": "0x0A,0x05"}, [{0, 2}]),
        ({0, 2}, None, {**SRUN, "SLURM_CPU_BIND_LIST": "0xFF"}, []),  # numactl in the rank
    ],
)
def test_before_mpi_a_mask_is_divided_only_if_it_is_known_to_be_shared(
    monkeypatch, moves, mask, launcher, variables, expected
):
    monkeypatch.setattr(os, "cpu_count", lambda: 16)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: mask)
    monkeypatch.setattr(cpu_binding, "_launcher_mask", lambda variable: launcher)
    cpu_binding.bind_before_program(1, 2, "PMI_RANK", variables)
    assert moves == expected


def test_a_wrapper_script_is_not_taken_for_the_launcher():
    code = "from mpitrain.runtime.cpu_binding import _launcher_mask as f; print(sorted(f('MINE')))"
    mask = sorted(os.sched_getaffinity(0))
    wrapper = ["taskset", "-c", str(mask[0]), "sh", "-c", '"$0" -c "$1"; true', sys.executable]
    output = subprocess.check_output([*wrapper, code], env={**os.environ, "MINE": "1"}, text=True)
    assert output.strip() == str(mask)


def test_a_program_that_has_bound_itself_is_not_moved(monkeypatch, moves):
    monkeypatch.setattr(cpu_share, "openmp_places", lambda: [frozenset({n}) for n in range(4)])
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0})
    assert cpu_binding.current(CLOSE) == Binding(frozenset(range(4)), True, True)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {2, 3})
    assert not cpu_binding.bind([cpu_binding.current(CLOSE)] * 2, 0) and not moves
