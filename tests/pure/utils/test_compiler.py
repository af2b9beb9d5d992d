"""mpitrain leaves torch's compiler as it is."""

import subprocess
import sys

import pytest

PROGRAM = """
import torch, mpitrain
mpitrain.init()
from torch._dynamo import graph_break

def function(x):
    x = x + 1
    graph_break()
    return x * 2

graphs = []
torch.compile(function, backend=lambda graph, _: graphs.append(graph) or graph)(torch.ones(2))
assert len(graphs) == 2
"""


@pytest.mark.long
def test_a_graph_break_imported_after_init_breaks_the_graph():
    subprocess.run([sys.executable, "-c", PROGRAM], timeout=200, check=True)
