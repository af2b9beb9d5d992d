"""torch's SyncBatchNorm is refused where it would be trained without synchronizing."""

import copy

import pytest
import torch
from torch import nn

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError
from mpitrain.utils import refusals


def train(size, norm=nn.SyncBatchNorm, after_wrap=lambda model, comm: None):
    def program(comm):
        model = copy.deepcopy(nn.Sequential(nn.Linear(2, 3), norm(3)))
        opt = mt.DistributedOptimizer(torch.optim.SGD(model[0].parameters()), model, comm)
        after_wrap(model, comm)
        model(torch.randn(4, 2)).sum().backward()
        opt.step()

    run(size, program)


def test_a_layer_without_a_process_group_is_refused():
    with pytest.raises(UsageError, match=r"SyncBatchNorm.convert.*allow\('local_batch_norm'\)"):
        train(3)


def test_so_is_one_that_torch_converts_after_the_wrap():
    with pytest.raises(UsageError, match="nn.SyncBatchNorm is trained on several ranks"):
        train(2, nn.BatchNorm1d, lambda model, _: nn.SyncBatchNorm.convert_sync_batchnorm(model))


def test_one_rank_an_evaluated_layer_and_a_converted_one_are_not():
    train(1)
    train(2, after_wrap=lambda model, _: model[1].eval())
    train(2, after_wrap=mt.SyncBatchNorm.convert)


def test_nor_is_a_layer_of_another_model():
    train(2, nn.BatchNorm1d, lambda *_: nn.Sequential(nn.SyncBatchNorm(2))(torch.randn(4, 2)))


def test_the_case_can_be_allowed(monkeypatch):
    monkeypatch.setattr(refusals, "_allowed", set())
    mt.allow("local_batch_norm")
    train(2)
