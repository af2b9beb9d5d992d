"""SparseLoCo with threads as ranks, against numbers and one process in plain torch."""

from unittest import mock

import pytest
import torch
from methods import batch, loss_of, network, sgd, trained, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError
from tests.pure.compressors.test_fast_sgd import reference
from tests.pure.compressors.test_hierarchical import final

network(0)  # drawn before there are threads


def test_the_residual_decays_and_is_sent_later_in_numbers():
    def program(comm):
        net = torch.nn.Linear(16, 16, bias=False).double()
        net.weight.data.zero_()
        method = mt.SparseLoCo(every=1, share=1 / 256, decay=0.95)
        inner = torch.optim.SGD(net.parameters(), lr=1.0)
        opt, seen = mt.DistributedOptimizer(inner, net, comm, synchronizer=method), []
        for delta in [4, -3, 1, 0.5], [1, -1, 0, 0]:
            net.weight.grad = torch.zeros_like(net.weight)
            net.weight.grad[0, :4] = -torch.tensor(delta)
            opt.step()
            residual = opt.state_dict()["mpitrain"]["method"]["kept"]["moves"]["weight"]
            seen += [net.weight[0, :4].tolist(), residual[0, :4].tolist()]
        return seen

    expected = [[4, 0, 0, 0], [0, -3, 1, 0.5], [4, -3.85, 0, 0], [1, 0, 0.95, 0.475]]
    for seen in run(2, program):
        assert seen == [pytest.approx(row, abs=1e-6) for row in expected]


def plain_sparse_loco(method, steps, groups):
    """Each group of ranks sends the mean of its deltas. The groups are equally large."""
    common, nets = network(), [network() for group in groups for _ in group]
    optimizers, residuals = [sgd(net.parameters()) for net in nets], {}
    for step in range(steps):
        for rank, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            optimizer.zero_grad()
            loss_of(net, batch(rank, step)).backward()
            optimizer.step()
        if (step + 1) % method.every and step + 1 < steps:
            continue
        for name, anchor in common.state_dict().items():
            sent = []
            for group in groups:
                delta = sum(nets[rank].state_dict()[name] - anchor for rank in group) / len(group)
                if anchor.dim() > 1:
                    error = method.decay * residuals.get((name, group), 0) + delta
                    decoded = reference(error.flatten().numpy(), method.share, method.bits, 2)
                    delta = torch.from_numpy(decoded).view_as(error)
                    residuals[name, group] = error - delta
                sent.append(delta)
            anchor += method.lr * sum(sent) / len(sent)
        for net in nets:
            net.load_state_dict(common.state_dict())
    return values(common)


@pytest.mark.parametrize(
    "nodes, groups", [((0, 0, 0), [(0,), (1,), (2,)]), ((0, 0, 1, 1), [(0, 1), (2, 3)])]
)
def test_training_equals_plain_torch(nodes, groups):
    method = mt.SparseLoCo(every=2, share=0.1, bits=3, decay=0.7, lr=0.8)
    expected = plain_sparse_loco(method, 7, groups)
    error = (final(nodes, 7, synchronizer=method) - expected).norm()
    assert error <= 1e-6 * (expected - values(network())).norm()  # messages are float32


def test_the_bytes_of_each_round_are_counted():
    traffic = trained(3, 4, synchronizer=mt.SparseLoCo(every=2, share=1 / 32, bits=2))[0][1].traffic
    # For 768 and 512 weights: 9 bits an entry, in whole words, and two means. 48 dense biases.
    messages, biases = (32 + 8) + (24 + 8) + 8, 48 * 8  # the last 8 bytes align the row
    assert traffic.sent == pytest.approx(2 * (2 * messages + 4 / 3 * biases), abs=1)


def test_the_whole_model_is_sent_only_if_the_ranks_differ_and_then_it_is_counted():
    def program(comm):
        net, sent = network(), []
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer="sparse_loco")
        with mock.patch.object(comm, "broadcast", wraps=comm.broadcast) as broadcast:
            for change in 0, 0, comm.rank == 2:
                net[0].weight.data[3, 4] += change
                before = opt.traffic.sent
                loss_of(net, batch(comm.rank, 0)).backward()
                opt.step()
                opt.synchronize()
                sent.append(opt.traffic.sent - before)
        nbytes = sum(call.args[0].nbytes for call in broadcast.call_args_list)
        return values(net), sent, nbytes

    found = run(3, program)
    for parameters, sent, nbytes in found:
        assert torch.equal(parameters, found[0][0])
        assert parameters.nbytes <= nbytes < 1.1 * parameters.nbytes  # once, with padding
        assert sent == pytest.approx([sent[0], sent[0], sent[0] + 2 / 3 * nbytes], abs=2)


@pytest.mark.parametrize("between", ["ranks", "nodes"])
def test_one_rank_equals_the_plain_optimizer(between):
    method = mt.SparseLoCo(every=2, between=between)
    assert torch.equal(trained(1, 3, synchronizer=method)[0][0], trained(1, 3)[0][0])


def test_between_nodes_and_without_decay_it_is_local_sgd_with_the_codec():
    nodes, local_sgd = (0, 0, 1), mt.LocalSGD(every=2, between="nodes")
    expected = final(nodes, 4, synchronizer=local_sgd, compressor=mt.FastSGD(0.1, 2, 2))
    method = mt.SparseLoCo(every=2, share=0.1, bits=2, decay=1, between="nodes")
    assert torch.equal(final(nodes, 4, synchronizer=method), expected)


def test_a_compressor_replaces_the_codec():
    method, nodes = mt.SparseLoCo(every=2, decay=1), (0, 0, 0)
    expected = final(nodes, 4, synchronizer=mt.LocalSGD(every=2), compressor="top_k")
    assert torch.equal(final(nodes, 4, synchronizer=method, compressor="top_k"), expected)
    with pytest.raises(UsageError, match="replaces the one that share, bits and per_block"):
        trained(1, 0, synchronizer=mt.SparseLoCo(bits=3), compressor="top_k")


@pytest.mark.parametrize(
    "name, value",
    [("every", 0), ("share", 2), ("bits", 9), ("decay", 1.1), ("decay", None), ("lr", -1)],
)
def test_an_invalid_option_is_named(name, value):
    with pytest.raises(UsageError, match=rf"SparseLoCo\({name}={value}\): give"):
        mt.SparseLoCo(**{name: value})
