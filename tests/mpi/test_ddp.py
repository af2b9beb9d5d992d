"""Compressors and synchronizers on DDP models, over mpitrain's backend and over gloo.

The oracles are plain DDP over gloo, and `Reference`, which simulates all ranks in plain torch.
"""

import copy
import gc
import io
import math
import pickle
import time
import warnings
import weakref
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import uneven_inputs
from manual_pull import Pull, pulled
from patience import until
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.nn.utils import clip_grad_norm_, parameters_to_vector
from wrappers import Opaque, WithStatistic

import mpitrain as mt
from mpitrain import compressors
from mpitrain.comm.process_group import ProcessGroupComm, comm_of
from mpitrain.errors import Disagreement, UsageError
from mpitrain.gradients import arena
from mpitrain.optim.hooks import missing_scaler

SHARE = 0.05  # of top-k: less than a dense all-reduce on up to 20 ranks
CLOSE = {"rtol": 0, "atol": 1e-6}  # top-k sends float32, and everything else is float64
pytestmark = pytest.mark.mpi


@pytest.fixture(scope="module")
def gloo():
    dist.init_process_group("mpitrain")
    yield dist.new_group(backend="gloo")
    dist.destroy_process_group()


@pytest.fixture(params=["mpitrain", "gloo"])
def group(request, gloo, monkeypatch):
    monkeypatch.setattr(arena, "EDGE_BYTES", 4096)  # several buckets, also for this small model
    return gloo if request.param == "gloo" else dist.group.WORLD


def network():
    torch.manual_seed(0)
    layers = [nn.Linear(24, 32), nn.Tanh(), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 16)]
    return nn.Sequential(*layers).double()


def loss_of(model, rank, step, part=0):
    generator = torch.Generator().manual_seed(1000 * step + 10 * rank + part)
    x = torch.randn(8, 24, generator=generator, dtype=torch.float64)
    return (model(x) - x[:, :16].sin()).square().mean()


def values(model):
    return parameters_to_vector(model.parameters()).detach()


def make(group, net=None, momentum=0.5, **options):
    model = DDP(net or network(), process_group=group, bucket_cap_mb=0.005, **options)
    return model, torch.optim.SGD(model.parameters(), lr=0.3, momentum=momentum)


def train(model, optimizer, steps, parts=1, clip=None):
    for step in steps:
        optimizer.zero_grad()
        for part in range(parts):
            with model.no_sync() if part < parts - 1 else nullcontext():
                loss_of(model, dist.get_rank(), step, part).backward()
        if clip:
            clip_grad_norm_(model.parameters(), clip)
        optimizer.step()


def assert_equal_on_all_ranks(model):
    assert all(map(values(model).equal, comm_of().all_gather(values(model))))


class Reference:
    """All ranks: top-k with error feedback if `share`, and DiLoCo if `every`."""

    def __init__(self, share=None, every=0, start=0, lr=1.0, momentum=0.0):
        self.share, self.every, self.start = share, every, start
        self.nets = [network() for _ in range(dist.get_world_size())]
        self.optimizers = [torch.optim.SGD(n.parameters(), 0.3, momentum=0.5) for n in self.nets]
        self.anchor = network()
        self.outer = torch.optim.SGD(self.anchor.parameters(), lr, momentum, nesterov=momentum > 0)
        self.residuals = {}

    def mean(self, name, tensors):
        if self.share is None or tensors[0].dim() == 1:
            return torch.stack(tensors).mean(0)
        sent = []
        for rank, tensor in enumerate(tensors):
            total = tensor.flatten() + self.residuals.get((name, rank), 0)
            largest = total.abs().topk(math.ceil(self.share * total.numel())).indices
            sent.append(torch.zeros_like(total).index_put((largest,), total[largest]))
            self.residuals[name, rank] = total - sent[-1]
        return torch.stack(sent).mean(0).view_as(tensors[0])

    def by_parameter(self):
        return enumerate(zip(*(net.parameters() for net in (self.anchor, *self.nets)), strict=True))

    def train(self, steps, parts=1, clip=None):
        for step in steps:
            for rank, net in enumerate(self.nets):
                net.zero_grad()
                sum(loss_of(net, rank, step, part) for part in range(parts)).backward()
            local = self.every and step >= self.start
            for name, (_, *params) in () if local else self.by_parameter():
                mean = self.mean(name, [param.grad for param in params])
                for param in params:
                    param.grad = mean.clone()
            for net, optimizer in zip(self.nets, self.optimizers, strict=True):
                if clip:
                    clip_grad_norm_(net.parameters(), clip)
                optimizer.step()
            if not local:
                self.anchor.load_state_dict(self.nets[0].state_dict())
            elif (step + 1 - self.start) % self.every == 0:
                self.synchronize()
        return values(self.nets[dist.get_rank()])

    def synchronize(self):
        for name, (anchor, *params) in self.by_parameter():
            anchor.grad = self.mean(name, [(anchor - param).detach() for param in params])
        self.outer.step()
        for net in self.nets:
            net.load_state_dict(self.anchor.state_dict())
        return values(self.anchor)


# -- compression -----------------------------------------------------------------------------------


def test_without_a_compressor_it_gives_the_parameters_of_gloo(group, gloo):
    (model, optimizer), (plain, plain_optimizer) = make(group), make(gloo)
    state = mt.register_compression(model, None)
    train(model, optimizer, range(3), parts=2)
    train(plain, plain_optimizer, range(3), parts=2)
    torch.testing.assert_close(values(model), values(plain), rtol=0, atol=1e-14)
    assert state.traffic.sent == state.traffic.dense > 0


@pytest.mark.many_ranks
@pytest.mark.parametrize("view, with_optimizer", [(False, False), (True, True)])
def test_top_k_with_accumulation_and_clipping_equals_the_reference(group, view, with_optimizer):
    model, optimizer = make(group, gradient_as_bucket_view=view)
    optional = {"optimizer": optimizer} if with_optimizer else {}
    state = mt.register_compression(model, mt.TopK(SHARE), **optional)
    train(model, optimizer, range(9), parts=2, clip=0.1)
    expected = Reference(SHARE).train(range(9), parts=2, clip=0.1)
    torch.testing.assert_close(values(model), expected, **CLOSE)
    size, entries = dist.get_world_size(), sum(math.ceil(SHARE * n) for n in (768, 1024, 512))
    entries += entries % 2  # a row is a multiple of 16 bytes
    step_bytes = (size - 1) * 8 * entries + 2 * (size - 1) / size * 80 * 8  # 80 biases are dense
    assert state.traffic.sent == pytest.approx(9 * step_bytes, abs=1)


@pytest.mark.long
@pytest.mark.few(3)
@pytest.mark.parametrize("name", compressors.TABLE)
def test_every_compressor_keeps_replicas_equal_and_resumes_exactly(group, name):
    model, optimizer = make(group, momentum=0)
    state = mt.register_compression(model, name)
    train(model, optimizer, range(2))
    saved = copy.deepcopy((model.state_dict(), state.state_dict()))
    train(model, optimizer, range(2, 4))
    resumed, optimizer = make(group, momentum=0)  # DDP's buckets differ in its first step
    resumed.load_state_dict(saved[0])
    mt.register_compression(resumed, name).load_state_dict(saved[1])
    train(resumed, optimizer, range(2, 4))
    assert values(resumed).equal(values(model)) and not values(model).equal(values(network()))
    assert_equal_on_all_ranks(model)


@pytest.mark.parametrize("passed", [None, "own name"])
def test_a_checkpoint_holds_the_method_unasked(gloo, shared_path, passed):
    def start():
        model, optimizer = make(gloo)
        method = mt.register_synchronizer(model, optimizer, mt.DiLoCo(every=2))
        return model, optimizer, method

    (model, optimizer, method), (resumed, other, _) = start(), start()
    with mt.Checkpoints(shared_path) as checkpoints:
        plain = make(gloo)
        checkpoints.save(1, *plain)  # as of an older release, or before the method was added
        assert checkpoints.load(model, optimizer) == 1
        train(model, optimizer, range(3))
        checkpoints.save(3, model, optimizer, state=passed and {passed: method})
        checkpoints.load(resumed, other)
    for each in (model, optimizer), (resumed, other):
        train(*each, range(3, 5))
    assert values(resumed).equal(values(model))


@pytest.mark.parametrize("name", ["int4", "power_sgd", "gtop_k"])
@pytest.mark.long
def test_gloo_gives_what_mpitrain_gives(gloo, name):
    results = []
    for group in (gloo, dist.group.WORLD):
        model, optimizer = make(group)
        mt.register_compression(model, name)
        train(model, optimizer, range(4))
        results.append(values(model))
    torch.testing.assert_close(*results, **CLOSE)


def test_collectives_have_one_order_and_overlap_backward(gloo, monkeypatch):
    monkeypatch.setattr(arena, "EDGE_BYTES", 4096)
    events = []

    def record(name, call, *args, **options):
        events.append((name, args[0].numel()))
        return call(*args, **options)

    gather = "all_gather_single" if hasattr(dist, "all_gather_single") else "all_gather_into_tensor"
    for name in ("all_reduce", gather, "all_to_all_single"):
        monkeypatch.setattr(dist, name, partial(record, name, getattr(dist, name)))
    model, optimizer = make(gloo)
    mt.register_compression(model, "int8")
    for index in (0, 2, 4):  # each rank is late in another layer
        delay = 0.02 * (dist.get_rank() == index // 2)
        model.module[index].weight.register_hook(lambda _, delay=delay: time.sleep(delay))
    model.module[0].bias.register_hook(lambda _: events.append(("first layer", 0)))
    train(model, optimizer, range(2))
    events.clear()
    train(model, optimizer, range(2, 3))
    assert all(theirs == events for theirs in comm_of().all_gather_object(events))
    during_backward = {name for name, _ in events[: events.index(("first layer", 0))]}
    assert during_backward == {"all_to_all_single", gather}


def test_a_dense_warm_up_counts_the_bytes_of_its_gradients(gloo):
    model, optimizer = make(gloo)
    state = mt.register_synchronizer(model, optimizer, mt.LocalSGD(every=2, start=9))
    train(model, optimizer, range(2))
    assert state.traffic.sent == pytest.approx(state.traffic.dense, abs=1)


def scaled_training(model, optimizer, scaler, steps, overflow):
    for step in steps:
        optimizer.zero_grad()
        factor = math.inf if (step, dist.get_rank()) == (overflow, 1) else 1.0
        scaler.scale(loss_of(model, dist.get_rank(), step) * factor).backward()
        scaler.step(optimizer)
        scaler.update()


@pytest.mark.parametrize("with_optimizer", [False, True])
def test_an_overflow_on_one_rank_leaves_the_residuals_untouched(group, with_optimizer):
    model, optimizer = make(group)
    scaler = torch.amp.GradScaler("cpu", growth_interval=2)
    optional = {"optimizer": optimizer} if with_optimizer else {}
    mt.register_compression(model, mt.TopK(SHARE), scaler=scaler, **optional)
    scaled_training(model, optimizer, scaler, range(6), overflow=2)
    torch.testing.assert_close(values(model), Reference(SHARE).train([0, 1, 3, 4, 5]), **CLOSE)


@pytest.mark.parametrize(("overflow", "checks"), [(0, 2), (4, 3), (None, 2)])
def test_local_steps_look_for_an_overflow_only_at_first_and_after_a_skip(gloo, overflow, checks):
    model, optimizer = make(gloo)
    mt.register_synchronizer(model, optimizer, mt.LocalSGD(every=100))
    spy = mock.patch.object(missing_scaler, "all_finite", wraps=missing_scaler.all_finite)
    with spy as all_finite, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        scaled_training(model, optimizer, torch.amp.GradScaler("cpu"), range(6), overflow)
    overflows = overflow is not None and dist.get_rank() == 1
    assert any("pass scaler=scaler" in str(each.message) for each in caught) == overflows
    assert all_finite.call_count == (checks if overflows else 2)


def test_a_scaler_that_was_not_passed_is_named_after_its_first_overflow(group):
    model, optimizer = make(group)
    mt.register_compression(model, "top_k")
    with pytest.warns(UserWarning, match="pass scaler=scaler"):
        scaled_training(model, optimizer, torch.amp.GradScaler("cpu"), range(2), overflow=0)
    assert values(model).isfinite().all()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("method", [{"compressor": "top_k"}, {"synchronizer": "lean_diloco"}])
def test_skipping_a_batch_with_nan_is_not_taken_for_a_scaler(comm, gloo, method):
    model, optimizer = make(gloo)
    register = mt.register_compression if "compressor" in method else mt.register_synchronizer
    state = register(model, optimizer=optimizer, **method)
    for step in range(5):
        optimizer.zero_grad()
        factor = math.nan if (step, comm.rank) == (2, 0) else 1.0
        (loss_of(model, comm.rank, step) * factor).backward()
        if comm.all_reduce(torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)).isfinite():
            optimizer.step()
    state.close()
    assert values(model).isfinite().all()


@pytest.mark.parametrize("view, set_to_none", [(False, True), (True, True), (True, False)])
def test_discarded_gradients_leave_no_residual(gloo, view, set_to_none):
    model, optimizer = make(None, gradient_as_bucket_view=view)
    mt.register_compression(model, mt.TopK(SHARE), optimizer=optimizer)
    for step in range(4):
        loss = loss_of(model, dist.get_rank(), step)
        optimizer.zero_grad(set_to_none)
        loss.backward()
        if step != 1:
            optimizer.step()
    torch.testing.assert_close(values(model), Reference(SHARE).train([0, 2, 3]), **CLOSE)


@pytest.mark.parametrize("with_optimizer", [False, True])
def test_accumulation_without_no_sync_loses_nothing(group, with_optimizer):
    model, optimizer = make(group)
    optional = {"optimizer": optimizer} if with_optimizer else {}
    state = mt.register_compression(model, mt.TopK(SHARE), **optional)
    plain, size = network(), dist.get_world_size()
    for part in range(3):
        loss_of(model, dist.get_rank(), 0, part).backward()
        sum(loss_of(plain, rank, 0, part) / size for rank in range(size)).backward()
    optimizer.step()
    residual = state.full_state_dict()["kept"]["gradients"]["2.weight"]
    torch.testing.assert_close(
        model.module[2].weight.grad + residual, plain[2].weight.grad, **CLOSE
    )


class Unusual(nn.Module):
    """Sparse, channels-last, complex, frozen, tied and sometimes unused parameters."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.frozen = nn.Embedding(50, 32, sparse=True), nn.Linear(32, 32)
        self.conv = nn.Conv2d(8, 8, 2).to(memory_format=torch.channels_last)
        self.rare, self.first, self.tied = (nn.Linear(32, 32) for _ in range(3))
        self.phase = nn.Parameter(torch.randn(32, dtype=torch.complex64))
        self.tied.weight = self.first.weight
        self.frozen.requires_grad_(False)

    def forward(self, tokens, rare):
        x = self.tied(self.first(self.frozen(self.table(tokens))).tanh())
        x = ((self.rare(x) if rare else x) * self.phase).abs()
        return self.conv(x.view(-1, 8, 2, 2)).square().mean()


def test_unusual_parameters_get_the_gradients_of_plain_ddp(group, gloo):
    ours, plain = (make(g, Unusual(), find_unused_parameters=True)[0] for g in (group, gloo))
    mt.register_compression(ours, "fp16")
    for step in range(3):  # the rare layer is used on no rank, on one, and on two
        for model in (ours, plain):
            model.zero_grad()
            model(torch.arange(4) + dist.get_rank(), dist.get_rank() < step).backward()
        for mine, theirs in zip(ours.parameters(), plain.parameters(), strict=True):
            assert (mine.grad is None) == (theirs.grad is None)
            if mine.grad is not None:
                expected = theirs.grad.to_dense()
                error = (mine.grad.to_dense() - expected).abs().max()
                assert error <= 2**-8 * expected.abs().max()  # a few roundings to 11 bits


def test_join_and_static_graph_work_with_a_compressor(group):
    model, optimizer = make(group)
    mt.register_compression(model, "random_k")
    with model.join():
        train(model, optimizer, range(2 + dist.get_rank()))
    assert_equal_on_all_ranks(model)
    model, optimizer = make(group, static_graph=True)
    mt.register_compression(model, mt.TopK(SHARE))
    train(model, optimizer, range(3))
    torch.testing.assert_close(values(model), Reference(SHARE).train(range(3)), **CLOSE)


# -- local steps -----------------------------------------------------------------------------------


@pytest.mark.many_ranks
@pytest.mark.parametrize(
    "method, share, reference",
    [
        (mt.LocalSGD(3, start=2), None, {"start": 2}),
        (mt.DiLoCo(3), None, {"lr": 0.7, "momentum": 0.9}),
        (mt.DiLoCo(3, shard_state=True), None, {"lr": 0.7, "momentum": 0.9}),
        (mt.DiLoCo(3), SHARE, {"lr": 0.7, "momentum": 0.9}),
    ],
)
def test_local_steps_equal_the_reference(group, method, share, reference):
    model, optimizer = make(group)
    compressor = share and mt.TopK(share)
    state = mt.register_synchronizer(model, optimizer, method, compressor=compressor)
    reference = Reference(share, every=3, **reference)
    train(model, optimizer, range(7), parts=2, clip=0.3)
    torch.testing.assert_close(values(model), reference.train(range(7), 2, 0.3), **CLOSE)
    assert not state.in_sync
    state.synchronize()
    torch.testing.assert_close(values(model), reference.synchronize(), **CLOSE)
    assert state.in_sync and state.traffic.sent < 0.6 * state.traffic.dense


@pytest.mark.long
@pytest.mark.parametrize(
    "method, compressor",
    [
        (mt.DiLoCo(4, fragments=2, delay=1), "int4"),
        (mt.LocalSGD(2, start=2), "top_k"),
        (mt.LocalSGD(2, between="nodes"), "int8"),
        (mt.CoCoD(2), None),
        (mt.EASGD(2), None),
        (mt.Gossip(), "int8"),
        (mt.SparseLoCo(2), None),
    ],
    ids=lambda option: type(option).__name__,
)
@pytest.mark.few(2)
def test_a_synchronizer_does_what_it_does_in_distributed_optimizer(group, method, compressor):
    model, optimizer = make(group)
    state = mt.register_synchronizer(model, optimizer, method, compressor=compressor)
    train(model, optimizer, range(7))
    state.synchronize()
    net = network()
    inner = torch.optim.SGD(net.parameters(), lr=0.3, momentum=0.5)
    with mt.DistributedOptimizer(inner, net, compressor=compressor, synchronizer=method) as wrapper:
        train(net, wrapper, range(7))
    torch.testing.assert_close(values(model), values(net), **CLOSE)


@pytest.mark.parametrize("overlap", [False, True])
def test_one_bit_diloco_converts_the_settings_only_for_the_update(group, overlap):
    model, optimizer = make(group)
    state = mt.register_synchronizer(model, optimizer, mt.OneBitDiLoCo(2, overlap))

    def closure():
        assert optimizer.param_groups[0]["lr"] == 0.3
        optimizer.zero_grad()
        loss_of(model, dist.get_rank(), 6).backward()

    train(model, optimizer, range(6))
    optimizer.step(closure=closure)
    with state.averaged_model():
        shown = values(model)
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    state.full_state_dict()
    assert torch.equal(values(model), shown) and optimizer.param_groups[0]["lr"] == 0.3

    net, by_hand = network(), mt.OneBitDiLoCo(2, overlap, adjust_optimizer=False)
    inner = torch.optim.SGD(net.parameters(), lr=0.135, momentum=0.1)
    with mt.DistributedOptimizer(inner, net, synchronizer=by_hand) as wrapper:
        train(net, wrapper, range(7))
    torch.testing.assert_close(shown, values(net), **CLOSE)


@pytest.mark.parametrize(
    "method",
    [mt.DiLoCo(2, fragments=2, delay=1), mt.CoCoD(1), mt.LeanDiLoCo(2, overlap=True)],
    ids=lambda method: type(method).__name__,
)
def test_a_delay_of_one_step_runs_both_phases_while_the_program_computes(group, method):
    means = []

    @dataclass(frozen=True)
    class Observed(mt.Int8):
        thread_safe = True

        def talk(self, codec, values, *others):
            yield from mt.Int8.talk(codec, values, *others)
            means.append(values)

    model, optimizer = make(group)
    state = mt.register_synchronizer(model, optimizer, method, compressor=Observed())
    for step in range(3):
        train(model, optimizer, [step])
        dist.all_reduce(ranks := torch.ones(1), group=group)  # must not be matched with a phase
        assert ranks == dist.get_world_size()
        until(lambda: means)
        means.clear()
    state.close()
    assert_equal_on_all_ranks(model)


def test_between_nodes_averages_gradients_within_each_node(gloo, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: f"node{min(dist.get_rank(), 1)}")
    model, optimizer = make(dist.new_group(backend="gloo"))
    state = mt.register_synchronizer(model, optimizer, mt.LocalSGD(2, between="nodes"))
    train(model, optimizer, range(1))
    first, *others = state.comm.all_gather(values(model))
    assert not first.equal(others[0]) and all(map(others[0].equal, others))
    train(model, optimizer, range(1, 2))
    assert_equal_on_all_ranks(model)


def test_all_ranks_skip_a_local_step_together(group):
    model, optimizer = make(group)
    scaler = torch.amp.GradScaler("cpu")
    mt.register_synchronizer(model, optimizer, mt.LocalSGD(2), scaler=scaler)
    scaled_training(model, optimizer, scaler, range(5), overflow=0)
    torch.testing.assert_close(values(model), Reference(every=2, start=1).train(range(1, 5)))
    assert scaler.get_scale() == 2**15


def test_a_full_state_dict_is_equal_on_all_ranks_and_resumes_exactly(group):
    def begin():
        model, optimizer = make(group)
        state = mt.register_synchronizer(model, optimizer, mt.DiLoCo(3), compressor="top_k")
        return state, model, optimizer

    (state, model, optimizer), resumed, file = begin(), begin(), io.BytesIO()
    train(model, optimizer, range(4))
    torch.save([state.full_state_dict(), model.state_dict(), optimizer.state_dict()], file)
    train(model, optimizer, range(4, 8))
    saved = torch.load(io.BytesIO(comm_of().broadcast_object(file.getvalue())))
    for target, state_dict in zip(resumed, saved, strict=True):
        target.load_state_dict(state_dict)
    train(*resumed[1:], range(4, 8))
    assert values(resumed[1]).equal(values(model))


def test_buffers_are_broadcast_only_when_a_round_ends(group):
    model, optimizer = make(group, nn.Sequential(network(), nn.BatchNorm1d(16).double()))
    state = mt.register_synchronizer(model, optimizer, mt.LocalSGD(3))
    train(model, optimizer, range(1))
    if dist.get_rank() == 0:  # a collective in forward would never complete
        loss_of(model, 0, 0)
    for step, equal in ((1, False), (2, True)):
        train(model, optimizer, [step])
        means = state.comm.all_gather(model.module[1].running_mean)
        assert means[0].equal(means[1]) == equal


# -- the life of a registration, and mistakes ------------------------------------------------------


def test_after_close_the_model_is_plain_ddp(group):
    model, optimizer = make(group)
    state = mt.register_synchronizer(model, optimizer, "local_sgd")
    train(model, optimizer, range(2))
    state.close()
    train(model, optimizer, range(2, 4))
    assert_equal_on_all_ranks(model)
    with pytest.raises(UsageError, match="is closed"):
        state.synchronize()


def test_a_second_wrapper_with_the_same_optimizer_replaces_the_first(group):
    model, optimizer = make(group)
    mt.register_synchronizer(model, optimizer, mt.DiLoCo(1))
    model = DDP(model.module, process_group=group)
    mt.register_synchronizer(model, optimizer, mt.LocalSGD(2))
    train(model, optimizer, range(4))
    torch.testing.assert_close(values(model), Reference(every=2).train(range(4)))


@pytest.mark.long
def test_the_model_can_be_copied_and_is_freed(gloo):
    model, optimizer = make(None)
    state = weakref.ref(mt.register_synchronizer(model, optimizer, "local_sgd"))
    train(model, optimizer, range(1))
    for duplicate in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        assert values(duplicate).equal(values(model))
    del model, optimizer
    gc.collect()  # frees DDP's C++ reducer, whose references Python cannot see
    gc.collect()
    assert state() is None


@pytest.mark.mpi(min_size=2)
def test_dgc_with_the_momentum_of_adam_is_refused(gloo):
    model, _ = make(gloo)
    with pytest.raises(mt.errors.UsageError, match="counts twice"):
        mt.register_compression(model, "dgc", optimizer=torch.optim.AdamW(model.parameters()))


def test_the_manuals_synchronizer_resumes_with_its_state(gloo):
    model, optimizer = make(gloo, momentum=0)
    state = mt.register_synchronizer(model, optimizer, Pull())
    train(model, optimizer, range(8))
    saved = copy.deepcopy(state.full_state_dict())

    model, optimizer = make(gloo, copy.deepcopy(model.module), momentum=0)
    mt.register_synchronizer(model, optimizer, Pull()).load_state_dict(saved)
    train(model, optimizer, range(8, 12))
    expected = pulled(network(), loss_of, sizes=[dist.get_world_size()] * 3, lr=0.3)
    torch.testing.assert_close(values(model), expected)


@dataclass(frozen=True)
class Delegating:
    """A user's synchronizer that declares no traits."""

    def rounds(self, tools):
        return mt.Stale().rounds(tools)


def test_mistakes_are_named(gloo):
    model, optimizer = make(gloo)
    foreign = torch.optim.SGD([*model.parameters(), *network().parameters()])
    head = torch.optim.SGD(model.module[4].parameters())
    for call, message in [
        (lambda: mt.register_compression(network(), "int8"), "pass the DistributedDataParallel"),
        (lambda: mt.register_compression(model, "int7"), "int8"),
        (lambda: mt.register_compression(model, {"fc.*": "int8"}), "matches no parameter"),
        (lambda: mt.register_compression(model, "dgc", optimizer=optimizer), "count twice"),
        (lambda: mt.register_compression(model, "int8", scaler=2.0), "scaler=2.0"),
        (lambda: mt.register_synchronizer(model, "local_sgd", optimizer), "plain torch optimizer"),
        (lambda: mt.register_synchronizer(model, optimizer, "ssp"), "replaces optimizer.step"),
        (lambda: mt.register_compression(model, "int8", replicas=gloo), "is for FSDP2 models"),
        (lambda: mt.register_synchronizer(model, optimizer, Delegating()), "replaces optimizer"),
        (lambda: mt.register_synchronizer(model, head, "diloco"), "lacks parameter '0.weight'"),
        (lambda: mt.register_synchronizer(model, foreign, "diloco"), "DDP does not synchronize"),
        (lambda: mt.register_synchronizer(model, optimizer, mt.Gossip(waits=False)), "order"),
    ]:
        with pytest.raises(UsageError, match=message):
            call()
    with pytest.raises(Disagreement, match="compressor is"):
        mt.register_compression(model, "int8" if dist.get_rank() else "int4")
    state = mt.register_synchronizer(model, optimizer, "local_sgd")
    with pytest.raises(UsageError, match="has a communication hook already"):
        mt.register_compression(model, "int8")
    with pytest.raises(UsageError, match="is not the state dict"):
        state.load_state_dict(optimizer.state_dict())
    train(model, optimizer, range(3))  # the first steps communicate, also within a round
    with pytest.raises(UsageError, match="join" if dist.get_rank() == 0 else "left"), model.join():
        train(model, optimizer, range(1 + (dist.get_rank() > 0)))
        if dist.get_rank() > 0:
            raise UsageError("left without waiting for rank 0")


@pytest.mark.parametrize("frozen_for_ddp", [False, True])
def test_freezing_between_ddp_and_the_registration_is_named(gloo, frozen_for_ddp):
    net = network()
    net[2].requires_grad_(not frozen_for_ddp)
    model, optimizer = make(gloo, net, find_unused_parameters=True)
    net[2].requires_grad_(frozen_for_ddp)
    mt.register_synchronizer(model, optimizer, "local_sgd")
    with pytest.raises(UsageError, match="frozen or unfrozen"):
        train(model, optimizer, range(1))


@pytest.mark.parametrize("wrap", [Opaque, WithStatistic])
def test_wrappers_of_full_values_take_local_steps_like_plain_weights(gloo, wrap):
    def evaluated_and_final(net):
        model, optimizer = make(None, net)
        state = mt.register_synchronizer(model, optimizer, mt.LocalSGD(every=3))
        train(model, optimizer, range(5))
        with state.averaged_model():
            evaluated = [param + 0 for param in model.parameters()]
        state.synchronize()
        return evaluated, [param + 0 for param in model.parameters()]

    wrapped = network()
    for layer in wrapped[::2]:
        layer.weight = nn.Parameter(wrap(layer.weight.detach()))
    expected = evaluated_and_final(network())
    torch.testing.assert_close(evaluated_and_final(wrapped), expected, **CLOSE)


def test_two_models_may_share_an_optimizer(gloo):
    models = [make(None)[0] for _ in range(2)]
    optimizer = torch.optim.SGD([p for model in models for p in model.parameters()], 0.3, 0.5)
    for model in models:
        mt.register_compression(model, mt.TopK(SHARE), optimizer=optimizer)
    for step in range(3):
        optimizer.zero_grad()
        for model in models:
            loss_of(model, dist.get_rank(), step).backward()
        optimizer.step()
    for model in models:
        torch.testing.assert_close(values(model), Reference(SHARE).train(range(3)), **CLOSE)


def test_a_process_group_carries_stop_requests_and_swaps(gloo):
    comm = ProcessGroupComm(gloo)
    assert not comm.control.finish().stop
    comm.control.stop = comm.rank == 1
    assert comm.control.finish().stop
    to, source = (comm.rank + 1) % comm.size, (comm.rank - 1) % comm.size
    received = comm.lane("ring").swap(torch.tensor([comm.rank, -1]), to, source).result()
    assert received.tolist() == [source]


def test_int8_keeps_the_gradients_of_small_columns(comm, gloo):
    model = DDP(uneven_inputs.layer())
    state = mt.register_compression(model, "int8")

    uneven_inputs.loss_of(model, 0, comm.rank, comm.size).backward()

    error = uneven_inputs.error_of_small_columns(model.module.weight.grad)
    state.close()
    assert error < uneven_inputs.MAX_ERROR
