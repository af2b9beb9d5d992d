"""`mpitrain launch -H` and `--hostfile` on emulated nodes, which a stand-in for ssh reaches."""

import os
import re
import subprocess
import sys

import pytest
import small_venv
from cluster.emulated import HERE, SCRIPT


def launch(cluster, tmp_path, python, *words):
    """Run `mpitrain launch` on node1; it must succeed."""
    ssh = tmp_path / "ssh"  # like the real one, it passes on no variables of the caller
    ssh.write_text(f'#!/bin/sh\nunset MINE\nexec {HERE / "agent"} "$@"\n')
    ssh.chmod(0o755)
    environ = {
        **os.environ,
        "MPITRAIN_CLUSTER": cluster.name,
        "MINE": "passed",
        "HYDRA_LAUNCHER": "ssh",
        "HYDRA_LAUNCHER_EXEC": str(ssh),
        "PRTE_MCA_plm_ssh_agent": str(ssh),
    }
    done = subprocess.run(
        [SCRIPT, "exec", "1", python, "-m", "mpitrain", "launch", "--timeout=200", *words],
        cwd=tmp_path,
        env=environ,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.parametrize("hosts", [("-H", "node2:2,localhost:2"), ("--hostfile", "hosts")])
def test_ranks_run_on_the_hosts_named_and_get_the_environment(cluster, tmp_path, hosts):
    (tmp_path / "hosts").write_text("node2 slots=2\nnode1 slots=2\nnode3 slots=2\n")
    program = HERE / "programs" / "placed.py"
    done = launch(cluster, tmp_path, sys.executable, "-np", "3", *hosts, program)
    assert sorted(done.stdout.splitlines()) == [
        "[0] node2 0 passed 6",
        "[1] node2 1 passed 6",
        "[2] node1 0 passed 6",
    ]
    (run_dir,) = (tmp_path / "runs").iterdir()
    assert (run_dir / "outcome").read_text().startswith("done")


def test_ranks_of_another_launcher_see_the_run_directory_or_warn(cluster, tmp_path):
    (tmp_path / "look.py").write_text(
        "import os; print(f\"sees {os.path.isdir(os.environ['MPITRAIN_RUN_DIR'])}\")"
    )
    flags = "--allow-run-as-root -x MPITRAIN_RUN_DIR -H" if cluster.mpi == "openmpi" else "-hosts"
    by = "-n", "2", "--by", f"{sys.prefix}/bin/mpiexec -n 2 {flags} node1,node2"

    usual = launch(cluster, tmp_path, sys.executable, *by, "look.py")
    local = launch(cluster, tmp_path, sys.executable, *by, "--run-dir=/tmp/run", "look.py")

    assert usual.stdout.count("sees True") == 2 and "does not see" not in usual.stderr
    assert re.findall(r"(\w+) does not see the run directory", local.stderr) == ["node2"]


def test_one_full_disk_keeps_all_nodes_on_the_original_environment(cluster, tmp_path):
    def on_node(node, *words):
        return cluster._script("exec", node, *words)

    def start(hosts):
        where = python.with_name("where")
        return launch(cluster, tmp_path, python, "-H", hosts, "--stage-env", local, where)

    python, local = small_venv.create(tmp_path / "env"), "/dev/shm/staged"
    on_node(3, "mount", "--mkdir", "-t", "tmpfs", "-o", "size=16k", "full", local)
    start("node1")
    full = start("node1,node2:2,node3")
    left = on_node(2, "find", local, "-mindepth", "2")
    on_node(3, "umount", local)
    staged = start("node1,node2:2,node3")

    assert full.stdout.count(f"1 {tmp_path}/env/") == 4 and not left
    assert full.stderr.count("warning") == 1 and "node3: no space left" in full.stderr
    assert staged.stdout.count(f"1 {local}/") == 4 and "copy on 1 of 3 nodes" in staged.stderr
