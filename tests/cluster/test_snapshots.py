"""A restart from snapshots on emulated nodes, each of which has its own /dev/shm."""

import os
import subprocess
import sys

import h5py
import pytest
from cluster.emulated import HERE, SCRIPT


@pytest.mark.rare
def test_a_node_that_has_lost_its_snapshots_resumes_bit_for_bit(cluster, tmp_path):
    agent = str(HERE / "agent")
    environ = {**os.environ, "MPITRAIN_CLUSTER": cluster.name, "PRTE_MCA_plm_ssh_agent": agent}
    environ |= {"HYDRA_LAUNCHER": "ssh", "HYDRA_LAUNCHER_EXEC": agent}

    def run(node, *command):
        done = subprocess.run(
            [SCRIPT, "exec", node, *command],
            cwd=tmp_path,
            env=environ,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    launch = sys.executable, "-m", "mpitrain", "launch", "-n", "3", "--max-restarts", "1"
    output = run("1", *launch, "-H", "node1,node2,node3", HERE / "programs" / "snapshots.py")
    assert "loaded step 2 from the snapshot" in output
    assert "node1 (rank 0) got the missing parts from the copies on node2" in output
    before, after = map(str.split, (tmp_path / "digests").read_text().splitlines())
    assert (before[0], after[0]) == ("0", "2") and before[1] == after[1]
    # The program ends without `save` or `close`.
    with h5py.File(tmp_path / "checkpoints" / "step-00000004.h5") as file:
        assert len({bytes(row) for row in file["rng/torch_cpu"] if row.any()}) == 3
    assert not any("snapshots" in run(node, "ls", "/dev/shm") for node in "123")
