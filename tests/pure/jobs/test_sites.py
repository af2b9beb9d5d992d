"""The profiles of sites hold what these systems accept."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from mpitrain import config
from mpitrain.cli.submit import plan, render, toml
from mpitrain.errors import UsageError

SITES = Path(__file__).resolve().parents[3] / "jobs" / "sites"
RUN = plan.Run("a", ["train.py"])


def site(name):
    return plan.made(plan.Site, toml.read(SITES / f"{name}.toml"), name)


def queue(name, nodes, run=RUN):
    """Return the queues that a script for so many nodes asks for."""
    lines = plan.values(run, site(name), name, nodes, "60")[1]["directives"]
    return [line.removeprefix("-q ") for line in lines if line.startswith("-q")]


def test_no_profile_asks_for_the_sm_that_open_mpi_3_and_4_abort_at():
    """There it is a name that was given up, and fails on purpose; 5 knows vader, too."""
    asked = re.findall(
        r"OMPI_MCA_btl = \"(.*)\"", "".join(path.read_text() for path in SITES.glob("*.toml"))
    )
    assert asked and not any("sm" in names.split(",") for names in asked)


@pytest.mark.parametrize("nodes, expected", [(1, "preemptable"), (9, "preemptable"), (10, "prod")])
def test_polaris_takes_small_jobs_into_another_queue_than_large_ones(nodes, expected):
    assert queue("polaris", nodes) == [expected]


def test_a_queue_that_the_user_names_is_the_only_one():
    assert queue("polaris", 2, plan.Run("a", ["train.py"], directives=["-q debug"])) == ["debug"]


def test_a_queue_without_a_number_of_nodes_is_refused():
    wrong = plan.Site("", "", False, "pbs", 1, 1, queues={"large": "prod"})
    with pytest.raises(UsageError, match="least number of nodes"):
        plan.values(RUN, wrong, "mine", 2, "60")


ROCR, CUDA, ALL = "ROCR_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5,6,7"


@pytest.mark.parametrize(
    "name, visible, changed",
    [
        ("frontier", {ROCR: ALL}, {ROCR: "4,5,2,3,6,7,0,1"}),
        ("frontier", {ROCR: ALL, CUDA: ALL}, {ROCR: "4,5,2,3,6,7,0,1"}),
        ("frontier", {ROCR: "0"}, {}),
        ("frontier", {ROCR: ALL, CUDA: "0,1"}, {}),
        ("polaris", {CUDA: "1,0,3,2"}, {}),
        ("polaris", {CUDA: ""}, {}),
        ("alps", {}, {}),
    ],
)
def test_a_site_orders_the_gpus_unless_they_are_selected_already(name, visible, changed):
    assert config.gpu_order(site(name).env | visible) == changed


def test_a_rank_starts_with_the_gpus_in_the_sites_order():
    command = [sys.executable, "-m", "mpitrain.start", "--", "printenv", CUDA]
    env = config.child_environment(config.VISIBLE_DEVICES, **site("polaris").env)
    assert subprocess.check_output(command, env=env, text=True) == "3,2,1,0\n"


@pytest.mark.parametrize("order", ["1,1", "1,2", "reverse"])
def test_a_gpu_order_lists_each_gpu_once(order):
    with pytest.raises(UsageError, match="each GPU of a node once"):
        config.gpu_order({"MPITRAIN_GPU_ORDER": order})


def exported(name, inherited=None, **options):
    """Run the setup part of a site's batch script; return the variables that it exports."""
    values = plan.values(plan.Run("a", ["train.py"], **options), site(name), name, 2, "60")[1]
    setup = render.render(SITES.parent, "parts/setup.sh.j2", values)
    script = f"set -eu; module() {{ :; }}; conda() {{ :; }}\n{setup}env"
    job = {"SLURM_JOB_NUM_NODES": "1", "PBS_NODEFILE": "/dev/null"} | (inherited or {})
    output = subprocess.check_output(["bash", "-c", script], env=job, text=True)
    return dict(line.split("=", 1) for line in output.splitlines())


@pytest.mark.parametrize("name", ["alps", "frontier", "polaris"])
def test_a_site_exports_its_nccl_variables_unless_the_user_unsets_them(name):
    assert exported(name)["NCCL_CROSS_NIC"] == "1"
    assert "NCCL_CROSS_NIC" not in exported(name, setup=["unset NCCL_CROSS_NIC"])


@pytest.mark.parametrize("name", ["alps", "polaris"])
def test_nccl_between_nodes_requires_the_sites_plugin(name, tmp_path):
    def requires_plugin(hosts, inherited=None, **options):
        (tmp_path / "hosts").write_text("\n".join(hosts) + "\n")
        job = {"SLURM_JOB_NUM_NODES": str(len(set(hosts))), "PBS_NODEFILE": str(tmp_path / "hosts")}
        return "NCCL_NET" in exported(name, job | (inherited or {}), **options)

    nccl, mpi = ({"MPITRAIN_DEVICE_BACKEND": backend} for backend in ("nccl", "mpi"))
    assert requires_plugin("aabb") and requires_plugin("aabb", inherited=mpi, env=nccl)
    assert not requires_plugin("aa")
    assert not requires_plugin("aabb", inherited=nccl, env=mpi)
    assert not requires_plugin("aabb", setup=["export MPITRAIN_DEVICE_BACKEND=mpi"])


def script_of(name, kind="train", **options):
    run = plan.Run("a", ["train.py"], **options)
    return render.render(SITES.parent, *plan.values(run, site(name), name, 2, "60", kind))


@pytest.mark.parametrize("kind", plan.KINDS)
def test_every_kind_of_slurm_job_has_the_settings_of_its_site(kind):
    assert "\nmodule load rccl-net-plugin" in script_of("frontier", kind)
    assert "export MPITRAIN_HOST_SUFFIX=i\n" in script_of("juwels", kind)
    assert "\n#SBATCH --gpus-per-node=8\n" in script_of("generic-gpu", kind, ranks_per_node=8)


def test_alps_leaves_the_choice_of_pmi_to_the_launcher():
    assert "SLURM_MPI_TYPE" not in script_of("alps")


def test_aurora_sends_only_large_jobs_to_prod():
    queues = [queue("aurora", nodes) for nodes in (16, 17, 255, 256)]
    assert queues == [["capacity"], ["debug-scaling"], ["debug-scaling"], ["prod"]]


@pytest.mark.parametrize(
    "ranks, cpus, binding",
    [  # the lists are those of ALCF's guide
        (0, 0, "=list:1-8:9-16:17-24:25-32:33-40:41-48:53-60:61-68:69-76:77-84:85-92:93-100"),
        (6, 16, "=list:1-16:17-32:33-48:53-68:69-84:85-100"),
        (1, 102, "--depth 102 --cpu-bind depth"),
    ],
)
def test_aurora_keeps_each_rank_on_one_socket_if_it_fits(ranks, cpus, binding):
    script = script_of("aurora", ranks_per_node=ranks, cpus_per_rank=cpus)
    launcher = re.search(r'--by (".*?")', script)[1]
    assert exported("aurora", setup=[f"export BY={launcher}"])["BY"].endswith(binding)
