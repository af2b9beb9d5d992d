"""What the ranks of one node are told: Slurm's step, the loopback and Accelerate's device."""

import types

import pytest
import torch

from mpitrain import config
from mpitrain.comm import world
from mpitrain.errors import UsageError
from mpitrain.runtime import launch, transport_defaults
from mpitrain.utils import accelerators, rdma

HYDRA = {"PMI_RANK": "1", "PMI_SIZE": "3", "MPI_LOCALRANKID": "1", "MPI_LOCALNRANKS": "3"}


def added(function, variables):
    environ = dict(variables)
    function(launch.identity(environ), environ)
    return {name: value for name, value in environ.items() if variables.get(name) != value}


@pytest.fixture
def gpu(tmp_path, monkeypatch):
    """Return the missing driver file of a node whose torch is built for CUDA."""
    (tmp_path / "lib").mkdir()
    for name in "libtorch_cpu.so", "libtorch_cuda.so":
        (tmp_path / "lib" / name).touch()
    monkeypatch.setattr(torch.__spec__, "origin", str(tmp_path / "__init__.py"))
    files = {"libtorch_cuda.so": [tmp_path / "nvidiactl"], "libtorch_xpu.so": [tmp_path]}
    monkeypatch.setattr(accelerators, "DRIVER_FILES", files)
    monkeypatch.setattr(transport_defaults, "_settings", dict)
    monkeypatch.setattr(rdma, "active_ports", dict)
    return tmp_path / "nvidiactl"


def test_a_job_of_one_node_has_a_step_but_no_step_id():
    job = HYDRA | {"SLURM_JOB_ID": "7", "SLURMD_NODENAME": "n3", "SLURM_JOB_GPUS": "0,1,2"}
    values = added(launch.export_slurm, job)
    assert {name: value for name, value in values.items() if "STEP" in name} == {
        "SLURM_STEP_NUM_TASKS": "3",
        "SLURM_STEP_TASKS_PER_NODE": "3",
        "SLURM_STEP_NUM_NODES": "1",
        "SLURM_STEP_NODELIST": "n3",
        "SLURM_STEP_GPUS": "0,1,2",
    }
    assert launch.identity(job | values) == launch.identity(job)


def test_only_cpu_ranks_of_one_node_keep_to_the_loopback(gpu):
    local = added(launch.listen_on_loopback, HYDRA)
    assert local["UCX_NET_DEVICES"] == local["GLOO_SOCKET_IFNAME"] == "lo"
    assert not local.keys() & launch.rank_environment({}, HYDRA | local | {"MPITRAIN_LAUNCH": "a"})
    own = {"UCX_TLS": "tcp", "GLOO_SOCKET_IFNAME": "eth0", "OMPI_MCA_btl": "self,sm,tcp"}
    assert all(name.startswith("FI_") for name in added(launch.listen_on_loopback, HYDRA | own))
    for other in {"PMI_SIZE": "6"}, {"MASTER_ADDR": "n1"}, {"MPITRAIN_TRANSPORT_DEFAULTS": "0"}:
        assert not added(launch.listen_on_loopback, HYDRA | other)
    gpu.touch()
    assert not added(launch.listen_on_loopback, HYDRA)


def test_accelerate_is_sent_to_cpus_only_if_there_is_nothing_else(gpu, monkeypatch):
    def choice(**environ):
        launch.select_cpus_for_accelerate(config.accelerate_size(HYDRA | environ), environ)
        return environ.get("ACCELERATE_USE_CPU")

    assert choice() == "true" and choice(ACCELERATE_USE_CPU="no") == "no"
    assert choice(PMI_SIZE="1") is None
    for name, value in ("sys.platform", "darwin"), (f"{accelerators.__name__}.EXTENSIONS", ["os"]):
        with monkeypatch.context() as patch:
            patch.setattr(name, value)
            assert choice() is None
    gpu.touch()
    assert choice() is None and choice(CUDA_VISIBLE_DEVICES="") == "true"


def test_init_of_one_rank_is_refused_beside_a_larger_process_group(monkeypatch):
    def open_world(*_):
        world._world = world._world or types.SimpleNamespace(size=1)

    monkeypatch.setattr(world, "_open", open_world)
    monkeypatch.setattr(world, "_world", None)
    monkeypatch.setattr(world, "_is_single", False)
    group = None
    monkeypatch.setattr(world, "default_group", lambda: group)
    world.init()
    group = types.SimpleNamespace(size=lambda: 3)
    with pytest.raises(UsageError, match="3 processes were started without MPI"):
        world.current()
    world._world, world._is_single = None, False
    assert world.init(comm="chosen") is world.init() is world.current()
