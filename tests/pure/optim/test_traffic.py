"""What is sent beside the rounds, and what is neither sent nor copied. Ranks are threads."""

import copy
import copyreg
import pickle
import weakref
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import mpitrain as mt
from mpitrain.checkpoint.contents.dtensors import Box
from mpitrain.checkpoint.writing.gather import ShardedTensor
from mpitrain.cli.reports import report
from mpitrain.comm import replicas
from mpitrain.comm.threaded import run
from mpitrain.optim.method import model_average
from mpitrain.utils import flatten
from mpitrain.utils.traffic import Traffic

NETWORK = nn.Sequential(*(nn.Linear(64, 64, bias=False) for _ in range(4)))
MODEL = 4 * 64 * 64 * 4  # bytes; on two ranks, also those of its all-reduce
SMALL = 0.01 * MODEL  # step counters and checksums


def trained(comm, steps, synchronizer="one_bit_diloco", model=None):
    model = model or copy.deepcopy(NETWORK)
    inner = torch.optim.AdamW(model.parameters())
    optimizer = mt.DistributedOptimizer(inner, model, comm, synchronizer=synchronizer)
    data = torch.Generator().manual_seed(comm.rank)
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.randn(2, 64, generator=data)).square().mean().backward()
        optimizer.step()
    return model, optimizer


def models_sent(comm, action):
    """Return what `action` gives to the collectives, by the count of the threaded ranks."""
    before = len(comm.sent)
    action()
    return round(sum(nbytes for _, nbytes in comm.sent[before:]) / MODEL, 1)


def test_traffic_is_a_tuple_of_nine_that_keeps_its_other_bytes(tmp_path, capsys):
    traffic = Traffic(10**6, 10**7, 0.0, 0.0, 0.0, other=2 * 10**6, total_off_node=10**6)
    assert len(traffic) == len(traffic._asdict()) == 9
    for same in copy.deepcopy(traffic), pickle.loads(pickle.dumps(traffic)), traffic._replace():
        assert (same, same.total, same.total_off_node) == (traffic, 3 * 10**6, 10**6)
    assert Traffic._make(traffic).total == Traffic(**traffic._asdict()).total == 10**6
    mt.record(str(tmp_path), 1, loss=1.0, traffic=traffic)
    report.main([str(tmp_path)])
    assert "total 3.0 MB, 30.0 % of dense gradients; 1.0 MB to other" in capsys.readouterr().out


def test_a_pickle_with_a_gain_in_sixth_place_keeps_its_other_fields():
    class Stored:  # pickled as in 0.5.0, and loaded by the same call of `__new__`
        def __reduce__(self):
            items = 1, 2, 0.5, 0.25, 0.125, 1.5, 3, 4, 5, 6
            return copyreg.__newobj__, (Traffic, *items), {"other": 7}

        __class__ = Traffic

    traffic = pickle.loads(pickle.dumps(Stored()))
    assert (traffic.drift, traffic.late, traffic.off_node, traffic.total) == (0.125, 3, 6, 8)


def test_a_second_save_averages_only_what_has_changed():
    def program(comm):
        model, optimizer = trained(comm, 4)
        own, save = copy.deepcopy(optimizer.state_dict()), optimizer.full_state_dict
        sent = [models_sent(comm, save), models_sent(comm, save)]
        if comm.rank == 1:
            optimizer.state[model[0].weight]["exp_avg"].data.add_(1.0)
        sent.append(models_sent(comm, save))
        optimizer.load_state_dict(own)
        return [*sent, models_sent(comm, save), models_sent(comm, optimizer.close)]

    assert run(2, program) == [[3, 0, 2, 3, 0]] * 2  # two moments and the residuals


def test_close_does_not_average_the_residuals_that_it_drops():
    assert run(2, lambda comm: models_sent(comm, trained(comm, 4)[1].close)) == [2, 2]


@pytest.mark.parametrize("writes", [False, True])
def test_a_save_takes_the_mean_of_its_evaluation_unless_a_rank_has_replaced_it(writes):
    def program(comm):
        saved_outside, optimizer = trained(comm, 2)
        optimizer.full_state_dict()
        outside = optimizer.traffic
        model, optimizer = trained(comm, 2)
        with optimizer.averaged_model():
            mean = model[0].weight.detach().clone()
            model[0].weight.data.add_(float(writes and comm.rank))
            sent = models_sent(comm, optimizer.synchronize)
            optimizer.full_state_dict()
            model[0].weight.data.copy_(mean)
        assert all(map(torch.equal, model.parameters(), saved_outside.parameters()))
        assert optimizer.traffic.sent == outside.sent
        return sent, round((optimizer.traffic.total - outside.total) / MODEL, 2)

    assert run(2, program) == [(writes, writes)] * 2


@pytest.mark.parametrize("steps, limit", [(4, 0), (2, 1.25)], ids=["after a round", "within one"])
def test_an_evaluation_and_its_save_hold_no_spare_copy(monkeypatch, steps, limit):
    copies, peaks, original = weakref.WeakValueDictionary(), [0], model_average._copies

    def watched(tensors):
        new = original(tensors)
        if any(tensor is param for tensor in tensors.values() for param in first.parameters()):
            copies.update({id(tensor): tensor for tensor in new.values()})
            peaks.append(sum(tensor.nbytes for tensor in copies.values()))
        return new

    def program(comm):
        _, optimizer = trained(comm, steps, model=None if comm.rank else first)
        with optimizer.averaged_model():
            optimizer.full_state_dict()

    first = copy.deepcopy(NETWORK)
    monkeypatch.setattr(model_average, "_copies", watched)
    run(2, program)
    assert max(peaks) == limit * MODEL


def test_a_swap_of_overlapping_tensors_loses_no_value():
    memory = torch.arange(6.0)
    tensors = {"whole": memory[:4], "same": memory[:4], "shifted": memory[2:]}
    values = {name: -tensor for name, tensor in tensors.items()}
    model_average._swap(tensors, values)
    assert memory.equal(-torch.arange(6.0))
    assert all(values[name].equal(-tensor) for name, tensor in tensors.items())


def test_averaging_small_tensors_holds_one_flat_copy_at_a_time(monkeypatch):
    flats, join = [], flatten.join

    def watched(tensors):
        assert not any(flat() is not None for flat in flats)
        flats.append(weakref.ref(flat := join(tensors)))
        return flat

    monkeypatch.setattr(flatten, "join", watched)
    monkeypatch.setattr(flatten, "FUSED_BYTES", 16)
    comm = SimpleNamespace(all_reduce=lambda x, op: x)
    replicas.average_tensors(torch.ones(3, 4).unbind(), comm)
    assert len(flats) == 3


@pytest.mark.parametrize("algorithm, between", [("ring", 1.5), ("hierarchical", 1.0)])
def test_the_bytes_that_leave_a_node_follow_the_algorithm(algorithm, between):
    def program(comm):
        comm.chosen = lambda collective, nbytes: algorithm
        _, optimizer = trained(comm, 2, mt.LocalSGD(every=2))
        optimizer.full_state_dict()
        return optimizer.traffic.total_off_node

    sent = run(4, program, nodes=(0, 0, 1, 1))
    averages = 3 * between * MODEL  # the round, and two moments
    assert sum(sent[:2]) == pytest.approx(averages + MODEL, abs=SMALL)  # with the first broadcast
    assert sum(sent[2:]) == pytest.approx(averages, abs=SMALL)


def test_a_writer_takes_a_shard_from_its_own_node():
    halves = Box((0,), (2,)), Box((2,), (2,))
    tensor = ShardedTensor(torch.zeros(4), "weight", halves * 2, 0, nodes=(0, 0, 1, 1))
    senders = [[tensor.sender(half, writer) for half in halves] for writer in range(4)]
    assert senders == [[0, 1], [0, 1], [2, 3], [2, 3]]
