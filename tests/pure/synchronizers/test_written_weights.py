"""A write to the weights after synchronize() is kept as written, with threads as ranks."""

import pytest
from methods import batch, loss_of, network, sgd

import mpitrain as mt
from mpitrain.comm.threaded import run
from tests.system.programs import adapters

network(0)  # drawn before there are threads
METHODS = {
    "lean_diloco": mt.LeanDiLoCo(2),
    "lean_diloco overlap": mt.LeanDiLoCo(2, overlap=True),
    "one_bit_diloco": mt.OneBitDiLoCo(2),
    "sharded diloco": mt.DiLoCo(2, shard_state=True),
    "streaming diloco": mt.DiLoCo(2, fragments=2, delay=1),
    "sparse_loco": mt.SparseLoCo(2),
}


@pytest.mark.parametrize("name", METHODS)
def test_merging_an_adapter_after_synchronize_changes_no_training(name):
    def train(comm, merges):
        net = network()
        layer = adapters.add_base(net[2])
        method = METHODS[name]
        optimizer = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=method)
        for step in range(1, 8):
            optimizer.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            optimizer.step()
            if step in (2, 5):  # at the end of a round, and within one
                optimizer.synchronize()
                if merges:
                    adapters.merge(layer)
        return adapters.merged(layer)

    def program(comm):
        adapters.assert_same_training(train(comm, True), train(comm, False), network()[2].weight)

    run(3, program, nodes=(0, 0, 1), turns=True)
