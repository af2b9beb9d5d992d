"""The DDP hook finds torchrun's nodes without MPI."""

import socket
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from launched import execute

PROGRAM = """
import os, sys, torch, torch.distributed as dist
import mpitrain as mt

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64, bias=False))
state = mt.register_compression(model, "bf16")
model(torch.full((64,), 3.0 * dist.get_rank())).sum().backward()
assert (model.module.weight.grad == 3).all() and "mpi4py.MPI" not in sys.modules
sent = state.comm.all_gather_object(state.traffic.off_node)
assert sent == [2 * 64 * 64, 0, 2 * 64 * 64], sent
dist.destroy_process_group()
os._exit(0)  # gloo's threads sometimes abort while Python ends
"""


@pytest.mark.long
def test_two_unequal_nodes_of_torchrun_send_each_value_once(environ, tmp_path):
    (tmp_path / "train.py").write_text(PROGRAM)
    with socket.socket() as reserved, ThreadPoolExecutor() as pool:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # torchrun may listen there
        reserved.bind(("127.0.0.1", 0))
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2"]
        torchrun += ["--master-addr=127.0.0.1", f"--master-port={reserved.getsockname()[1]}"]

        def run_node(node, ranks):
            options = f"--node-rank={node}", f"--nproc-per-node={ranks}"
            return execute(*torchrun, *options, "train.py", cwd=tmp_path, environ=environ)

        results = list(pool.map(run_node, [0, 1], [2, 1]))
    assert [result.returncode for result in results] == [0, 0], [x.stderr for x in results]
