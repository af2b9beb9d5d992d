"""Rings follow the switches of Slurm's topology.conf."""

import json
import os
import re
import sys

import pytest
from cluster.emulated import Cluster
from slurm.batch import Slurm
from slurm.job import HERE

TOPOLOGY = """\
SwitchName=odd Nodes=node1,node3
SwitchName=even Nodes=node2,node4
SwitchName=top Switches=odd,even
"""


@pytest.mark.rare
def test_a_ring_enters_each_switch_once(tmp_path):
    (tmp_path / "topology.conf").write_text(TOPOLOGY)
    with (
        Cluster(4, f"mtswitches{os.getpid()}", shared=[tmp_path]) as cluster,
        Slurm(cluster, tmp_path / "topology.conf") as slurm,
    ):
        output = slurm.run(
            *("salloc", "--nodes=4", "--ntasks-per-node=1", "--time=2", sys.executable),
            *("-m", "mpitrain", "launch", "-n", 4, "--run-dir", tmp_path / "run"),
            HERE / "programs" / "ring_traffic.py",
        )
    sent, nodes = re.search(r"sent (.*) nodes (.*)", output).groups()
    successors = [1 + row.index(max(row)) for row in json.loads(sent)]
    assert successors == [3, 4, 2, 1] and nodes == "(0, 1, 2, 3)"
