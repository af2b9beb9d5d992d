"""State that a node's ranks divide, sent by a Communicator and by a torch process group."""

import h5py
import pytest
import torch.distributed as dist
from divided_state import WHOLE, Run

import mpitrain as mt
from mpitrain.checkpoint import save
from mpitrain.cli.bench import peers
from mpitrain.comm.communicator import Communicator

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.odd_ranks]


@pytest.fixture
def directory(comm, tmp_path, monkeypatch):
    monkeypatch.setattr(save, "BLOCK", 256)
    return comm.broadcast_object(tmp_path)


def round_trip(directory, group, saving, loading, **options):
    with mt.Checkpoints(directory, comm=group, **options) as checkpoints:
        checkpoints.save(1, **Run(saving).parts)
        path = checkpoints.save(2, **Run(saving).parts)
        run = Run(loading, is_trained=False)
        assert checkpoints.load(**run.parts) == 2
    run.check()
    with h5py.File(path) as file:
        assert file["state/method/kept/momentum/weight"][:].tolist() == WHOLE["weight"].tolist()


@pytest.mark.parametrize("mode", ["shared", "single writer", "collective"])
def test_a_communicator_sends_the_pieces(comm, directory, mode):
    if mode == "collective" and not h5py.get_config().mpi:
        pytest.skip("h5py was built without MPI")
    nodes = tuple(rank // 2 for rank in range(comm.size))
    pairs = Communicator(comm.mpi, comm.engine, nodes, timeout=60, name=f"pairs, {mode}")
    options = {"coherent": False} if mode == "single writer" else {"coherent": True, "mode": mode}
    round_trip(directory, pairs, pairs, comm, **options)


def test_a_process_group_sends_the_pieces(comm, directory):
    peers.gloo_group(comm)
    try:
        round_trip(directory, dist.group.WORLD, comm, comm)
    finally:
        peers.end(comm)
