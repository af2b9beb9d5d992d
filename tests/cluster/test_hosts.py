"""`mpitrain launch -H` and `--hostfile` on emulated nodes, which a stand-in for ssh reaches."""

import os
import subprocess
import sys

import pytest
from cluster.emulated import HERE, SCRIPT


@pytest.mark.parametrize("hosts", [("-H", "node2:2,localhost:2"), ("--hostfile", "hosts")])
def test_ranks_run_on_the_hosts_named_and_get_the_environment(cluster, tmp_path, hosts):
    (tmp_path / "hosts").write_text("node2 slots=2\nnode1 slots=2\nnode3 slots=2\n")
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
        [
            SCRIPT,
            "exec",
            "1",
            sys.executable,
            "-m",
            "mpitrain",
            "launch",
            "-np",
            "3",
            *hosts,
            "--timeout",
            "200",
            HERE / "programs" / "placed.py",
        ],
        cwd=tmp_path,
        env=environ,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == [
        "[0] node2 0 passed 6",
        "[1] node2 1 passed 6",
        "[2] node1 0 passed 6",
    ]
    (run_dir,) = (tmp_path / "runs").iterdir()
    assert (run_dir / "outcome").read_text().startswith("done")
