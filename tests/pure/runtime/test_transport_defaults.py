"""Which TCP settings a rank gives MPI, and how ranks that differ are found."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from mpitrain.errors import UsageError
from mpitrain.runtime import launch, transport_defaults
from mpitrain.runtime.transport_defaults import MAX_RANKS, OPEN_MPI, UCX


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def added(given, size=4, local_size=2):
    variables = dict(given)
    transport_defaults.apply(variables, size, local_size)
    assert given.items() <= variables.items()
    return {name: value for name, value in variables.items() if name not in given}


def test_only_jobs_of_limited_size_on_several_nodes_get_them():
    assert added({}, 3, 2) == added({}, MAX_RANKS, 1) == UCX | OPEN_MPI
    assert added({}, 1, 1) == added({}, 4, 4) == added({}, MAX_RANKS + 1, 1) == {}


@pytest.mark.parametrize(
    "name, value, expected",
    [
        ("MPITRAIN_TRANSPORT_DEFAULTS", "0", {}),
        ("UCX_TCP_RX_SEG_SIZE", "64K", OPEN_MPI),
        ("UCX_TCP_TX_SEG_SIZE", "32K", OPEN_MPI),
        ("UCX_RX_SEG_SIZE", "1M", OPEN_MPI),
        ("UCX_TLS", "rc,sm,self", OPEN_MPI),
        ("UCX_TLS", "^tcp", OPEN_MPI),
        ("UCX_TLS", "^ud", UCX | OPEN_MPI),
        ("UCX_TLS", "tcp,self", UCX | OPEN_MPI),
        ("UCX_NET_DEVICES", "mlx5_0:1,mlx5_1:1", OPEN_MPI),
        ("UCX_NET_DEVICES", "eth0", UCX | OPEN_MPI),
        ("OMPI_MCA_btl_tcp_max_send_size", "65536", UCX),
    ],
)
def test_a_variable_of_the_user_wins(name, value, expected):
    assert added({name: value}) == expected


@pytest.mark.parametrize(
    "path, text, expected",
    [
        ("ucx.conf", "UCX_TCP_RX_SEG_SIZE=32K", OPEN_MPI),
        ("home/ucx.conf", "[any]\n UCX_TLS = rc", OPEN_MPI),
        ("home/ucx.conf", "# UCX_TCP_RX_SEG_SIZE=32K\n\xff", UCX | OPEN_MPI),
        ("site/etc/ucx/ucx.conf", "UCX_TCP_TX_SEG_SIZE=16K", OPEN_MPI),
        ("home/.openmpi/mca-params.conf", "btl_tcp_eager_limit = 4096", UCX),
        ("site/etc/openmpi-mca-params.conf", "btl_tcp_max_send_size=4096", UCX),
    ],
)
def test_a_configuration_file_wins(tmp_path, path, text, expected):
    (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / path).write_bytes(text.encode("latin-1"))
    given = {"HOME": f"{tmp_path}/home", "LD_LIBRARY_PATH": f":{tmp_path}/site/lib/"}
    assert added(given) == expected


def test_a_wrong_switch_is_refused_by_name():
    with pytest.raises(UsageError, match="MPITRAIN_TRANSPORT_DEFAULTS='off'"):
        added({"MPITRAIN_TRANSPORT_DEFAULTS": "off"})


def check(*ranks, vendor="Open MPI"):
    """Call `check` for each rank's variables; the last call sees all ranks."""
    gathered = []
    comm = SimpleNamespace(size=len(ranks), allgather=lambda one: gathered.append(one) or gathered)
    for variables in ranks:
        transport_defaults.check(comm, variables, vendor)
    return len(gathered)


def test_ranks_without_a_default_are_named_unless_they_use_no_tcp():
    ours = UCX | OPEN_MPI
    assert check(ours, ours, OPEN_MPI | {"UCX_TLS": "rc"}) == check({}, {}, {}) == 3
    with pytest.raises(UsageError, match="RX_SEG_SIZE is 256K on rank 0 but not set on rank 2"):
        check(ours, ours, {})
    with pytest.raises(UsageError, match="eager_limit is 263168 on rank 1 but 4096 on rank 0"):
        check(UCX | {"OMPI_MCA_btl_tcp_eager_limit": "4096"}, ours)


def test_the_variables_of_open_mpi_may_differ_with_another_library():
    assert check(UCX | OPEN_MPI, UCX, vendor="MPICH") == 2
    with pytest.raises(UsageError, match="RX_SEG_SIZE is 256K on rank 0"):
        check(UCX | OPEN_MPI, OPEN_MPI, vendor="MPICH")


def test_the_components_of_a_heterogeneous_job_decide_alike():
    for tasks, per_node in (("2", "2"), ("4", "2(x2)")):
        given = {
            "SLURM_HET_SIZE": "2",
            "SLURM_PROCID": "0",
            "SLURM_STEP_NUM_TASKS": tasks,
            "SLURM_STEP_TASKS_PER_NODE": per_node,
        }
        variables = dict(given)
        launch.set_transport_defaults(launch.identity(given), variables)
        assert variables == given


def test_the_benchmark_leaves_starting_mpi_to_init():
    """Otherwise it would measure without the defaults under a plain mpiexec."""
    code = "import sys, mpitrain.cli.bench.collective; print('mpi4py.MPI' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.stdout == "False\n", done.stderr
