"""Evaluation leaves a run alone, and a run checks the values that it relies on.

Each test runs with DistributedOptimizer, and with DDP over gloo.
"""

import copy
import random
import warnings
from contextlib import closing, contextmanager
from functools import partial

import numpy
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.nn.utils import parameters_to_vector
from torch.utils._pytree import tree_leaves

import mpitrain as mt
from mpitrain.errors import Disagreement, UsageError
from mpitrain.optim.consistency import DriftCheck

DILOCO = mt.DiLoCo(every=4)
pytestmark = [pytest.mark.mpi, pytest.mark.long]


@pytest.fixture(scope="module", autouse=True)
def gloo():
    dist.init_process_group("mpitrain")
    yield dist.new_group(backend="gloo")
    dist.destroy_process_group()


class Run:
    """A model and its method. `kind` is "optimizer", "ddp" or "hook": DDP without optimizer=."""

    def __init__(
        self,
        kind,
        group,
        synchronizer="bsp",
        compressor=None,
        prepare=lambda _: None,
        last=lambda: nn.Linear(32, 32),
    ):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(32, 32), nn.BatchNorm1d(32), last()).double()
        self.model = self.forward = model
        self.optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        prepare(model)
        method = {"synchronizer": synchronizer, "compressor": compressor}
        if kind == "optimizer":
            fixed = {"schedule": "wait_free", "bucket_bytes": 1 << 20}
            self.method = mt.DistributedOptimizer(self.optimizer, model, **method, **fixed)
            self.optimizer = self.method
        else:
            self.forward = DDP(model, process_group=group)
        if kind == "ddp":
            self.method = mt.register_synchronizer(self.forward, self.optimizer, **method)
        elif kind == "hook":
            self.method = mt.register_compression(self.forward, compressor)

    def backward(self, step, rank=None, factor=1.0):
        seed = 100 * step + (dist.get_rank() if rank is None else rank)
        x = torch.randn(8, 32, generator=torch.Generator().manual_seed(seed)).double()
        (factor * (self.forward(x) - x.sin()).square().mean()).backward()

    def train(self, steps, **options):
        for step in steps:
            self.optimizer.zero_grad()
            self.backward(step, **options)
            self.optimizer.step()
        return self.weights()

    def weights(self):
        return parameters_to_vector(self.model.parameters()).detach()


@pytest.fixture(params=["optimizer", "ddp"])
def start(request, gloo):
    runs = []

    def start(*args, **options):
        runs.append(Run(request.param, gloo, *args, **options))
        return runs[-1]

    yield start
    for run in runs:
        run.method.close()


def of_all_ranks(tensor):
    return mt.init().all_gather(tensor.detach())


def equal_on_all_ranks(tensor):
    return all(map(tensor.equal, of_all_ranks(tensor)))


@contextmanager
def warnings_with(text, count):
    """Expect so many warnings on rank 0."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield
    found = [str(warning.message) for warning in caught if text in str(warning.message)]
    assert len(mt.init().broadcast_object(found)) == count, found


@pytest.mark.parametrize("method", [DILOCO, mt.CoCoD(every=3), mt.Gossip()], ids=repr)
def test_evaluation_sees_the_mean_and_changes_no_bit(start, method):
    run, unobserved = start(method, "int8"), start(method, "int8")
    for step in range(9):
        mean = of_all_ranks(run.train([step])).mean(0)
        with warnings_with("of one rank", 0), run.method.averaged_model(), torch.inference_mode():
            run.model.eval()(torch.ones(2, 32).double())
            torch.testing.assert_close(run.weights(), mean, rtol=0, atol=1e-14)
            assert equal_on_all_ranks(run.model[1].running_mean)
        run.model.train()
    assert run.weights().equal(unobserved.train(range(9)))
    assert run.model[1].running_mean.equal(unobserved.model[1].running_mean)


@pytest.mark.parametrize(
    "method", [mt.ASP(), mt.Backup(), mt.SSP(), mt.Gossip(waits=False)], ids=repr
)
def test_asynchronous_methods_evaluate_one_model(method):
    run = Run("optimizer", None, method, "int8")
    with closing(run.method):
        for _ in range(2):
            run.train(range(3))
            with run.method.averaged_model():
                assert equal_on_all_ranks(run.weights())


def test_an_error_in_the_block_restores_the_replica_and_the_generators(start):
    run = start(DILOCO)
    own = run.train(range(2))
    with pytest.raises(UsageError, match="inside averaged_model"), run.method.averaged_model():
        with run.method.averaged_model():
            drawn = random.random(), numpy.random.rand(), torch.rand(())
        run.optimizer.step()
    assert run.weights().equal(own)
    assert drawn == (random.random(), numpy.random.rand(), torch.rand(()))


@pytest.mark.parametrize("take", ["state_dict", "full_state_dict"])
def test_a_save_in_the_block_holds_the_evaluated_model_and_resumes_exactly(start, take):
    run, unobserved, resumed = start(DILOCO), start(DILOCO), start(DILOCO)
    run.train(range(6))
    unobserved.train(range(6))
    getattr(unobserved.method, take)()
    with run.method.averaged_model():
        evaluated = run.weights()
        states = getattr(run.method, take)(), run.optimizer.state_dict(), run.model.state_dict()
        method, optimizer, model = copy.deepcopy(states)
    resumed.model.load_state_dict(model)
    assert resumed.weights().equal(evaluated)
    resumed.optimizer.load_state_dict(optimizer)
    resumed.method.load_state_dict(method)
    expected = unobserved.train(range(6, 11))
    assert run.train(range(6, 11)).equal(expected)
    assert resumed.train(range(6, 11)).equal(expected)


def test_a_save_in_the_block_holds_the_generators_that_training_continues_with(start, shared_path):
    run = start(DILOCO)
    run.train(range(2))
    parts = {"model": run.model, "optimizer": run.optimizer}
    parts["state"] = {} if run.method is run.optimizer else {"method": run.method}
    with mt.Checkpoints(shared_path) as checkpoints:
        with run.method.averaged_model():
            torch.rand(3)  # as the DataLoader of an evaluation does
            checkpoints.save(2, **parts)
        expected = torch.rand(3)
        checkpoints.load(**parts)
    assert torch.rand(3).equal(expected)


@pytest.mark.parametrize("steps", [2, 4])
def test_weights_written_in_the_block_count_as_written_after_synchronize(start, steps):
    run, expected = start(DILOCO), start(DILOCO)
    run.train(range(steps))
    with run.method.averaged_model():
        run.model[0].weight.data.fill_(0.5)
    expected.train(range(steps))
    expected.method.synchronize()
    expected.model[0].weight.data.fill_(0.5)
    assert run.train(range(5)).equal(expected.train(range(5)))


@pytest.mark.parametrize(("interval", "count"), [(3, 1), (4, 0), (5, 0)])
def test_saves_that_keep_cutting_rounds_short_get_one_warning(start, interval, count):
    run = start(DILOCO)
    with warnings_with("leave at least 4 steps", count):
        for _ in range(5):
            run.train(range(interval))
            run.method.full_state_dict()


def add_frozen(model):
    model.teacher = nn.Parameter(torch.zeros(32).double(), requires_grad=False)
    model.own = nn.Parameter(torch.zeros(1).double(), requires_grad=False)


def test_a_teacher_is_averaged_and_a_constant_of_each_rank_is_not(start):
    run = start(DILOCO, prepare=add_frozen)
    run.model.own.fill_(dist.get_rank())
    outside = copy.deepcopy(run.model[2])
    for step in range(4):
        run.train([step])
        run.model.teacher.lerp_(run.model[2].bias.detach(), 0.5)
    outside.bias.data.copy_(run.model.teacher)
    mean = of_all_ranks(run.model.teacher).mean(0)
    run.method.synchronize()
    mt.average_parameters(outside, run.method.comm)
    for teacher in (run.model.teacher, outside.bias):
        torch.testing.assert_close(teacher.data, mean, rtol=0, atol=1e-14)
    assert run.model.own == dist.get_rank()


def test_a_teacher_that_is_not_frozen_stays_with_its_rank():
    run = Run("optimizer", None, DILOCO, prepare=add_frozen)
    run.train(range(2))
    own = run.model[2].bias.detach().clone()
    run.model.teacher.copy_(own).requires_grad_()
    with warnings_with("'teacher'", 0):
        run.method.close()
    assert run.model.teacher.equal(own)


def test_a_replaced_optimizer_is_refused_and_accumulation_is_not(start):
    run = start(DILOCO)
    run.train(range(4))
    for step in range(20):
        run.backward(step)
    run.train(range(4))
    run.optimizer = torch.optim.SGD(run.model.parameters(), lr=0.1)
    with pytest.raises(UsageError, match="no longer steps"):
        run.train(range(20))
    run.method.synchronize()
    assert equal_on_all_ranks(run.weights())


def test_the_inner_loops_of_meta_learning_are_no_replaced_optimizer(start):
    run = start(DILOCO)
    outer, inner = run.optimizer, torch.optim.SGD(run.model.parameters(), lr=0.01)
    for steps in 5, 20:
        run.optimizer = inner
        run.train(range(steps))
        run.optimizer = outer
        run.train([0])
    for step in range(20):  # updates by hand
        run.backward(step)
        run.model[2].bias.data.add_(0.01)
    run.method.synchronize()
    assert equal_on_all_ranks(run.weights())


def test_within_a_round_an_evaluation_warns_and_state_dict_does_not(start):
    run = start(DILOCO)
    run.train([0])
    with warnings_with("of one rank", 0):
        run.model.state_dict()
    with warnings_with("evaluates the model of one rank", 1):
        run.model.eval()(torch.ones(2, 32).double())


@pytest.mark.parametrize("start", ["optimizer", "ddp", "hook"], indirect=True)
@pytest.mark.parametrize("compressor", [mt.TopK(0.1), mt.PowerSGD(warmup=0)], ids=repr)
@pytest.mark.parametrize("set_to_none", [True, False])
def test_cleared_gradients_leave_no_residuals(start, compressor, set_to_none):
    results = []
    for discarded in (range(2), ()):
        run = start(compressor=compressor)
        for step in range(4):
            run.backward(step)
            run.optimizer.step()
            for other in discarded:
                run.backward(10 + other)
            if step == 2:
                run.method.full_state_dict()
            run.model.zero_grad(set_to_none)
        results.append(run.weights())
    assert torch.equal(*results)


@pytest.mark.parametrize("start", ["optimizer", "ddp", "hook"], indirect=True)
def test_one_cancelled_gradient_leaves_no_residual(start):
    run = start(compressor=mt.TopK(0.1))
    run.backward(0)
    run.model[2].weight.grad = None
    run.optimizer.step()
    state = run.method.state_dict()
    residuals = state.get("mpitrain", {}).get("method", state)["kept"]["gradients"]
    assert residuals["0.weight"].any() and not residuals["2.weight"].any()


@pytest.mark.parametrize("start", ["hook"], indirect=True)
def test_master_weights_keep_their_error_feedback(start):
    run, expected = start(compressor=mt.TopK(0.1)), start(compressor=mt.TopK(0.1))
    masters = {param: param.detach().clone() for param in run.model.parameters()}
    optimizer = torch.optim.SGD(masters.values(), lr=0.1, momentum=0.5)
    for step in range(4):
        run.backward(step)
        for param, master in masters.items():
            master.grad, param.grad = param.grad, None
        optimizer.step()
        for param, master in masters.items():
            param.data.copy_(master)
    assert run.weights().equal(expected.train(range(4)))


def test_a_save_finds_one_element_of_a_parameter_that_ddp_ignores(comm, gloo, tmp_path):
    model = nn.ParameterDict({name: torch.zeros(300_000) for name in ("shared", "own")})
    DDP._set_params_and_buffers_to_ignore_for_model(model, ["own"])
    ddp = DDP(model, process_group=gloo)
    model.own.data[99] = comm.rank
    with mt.Checkpoints(comm.broadcast_object(str(tmp_path))) as checkpoints:
        checkpoints.save(1, model=ddp)
        checkpoints.load(model=ddp)
    assert model.own[99] == comm.rank


class LowRank(nn.Linear):
    """Merges its adapter into the weight for evaluation."""

    def __init__(self, trains_base):
        super().__init__(32, 32, bias=False)
        self.weight.requires_grad = trains_base
        self.down, self.up = (nn.Parameter(torch.randn(2, 32) / 4) for _ in range(2))

    def train(self, mode=True):
        self.weight.data += (self.training - mode) * self.up.data.T @ self.down.data
        return super().train(mode)

    def forward(self, x):
        return x @ (self.weight + self.training * self.up.T @ self.down).T


@pytest.mark.parametrize("trains_base", [False, True])
@pytest.mark.parametrize("eval_first", [False, True])
def test_a_model_that_merges_weights_is_evaluated_and_continues(start, trains_base, eval_first):
    run, unobserved = (start(DILOCO, last=partial(LowRank, trains_base)) for _ in range(2))
    layer = run.model[2]
    for step in range(6):
        run.model.train()
        run.train([step])
        weight, down, up = (of_all_ranks(param).mean(0) for param in layer.parameters())
        run.model.train(not eval_first)
        with run.method.averaged_model():
            run.model.eval()
            torch.testing.assert_close(layer.weight.data, weight + up.T @ down)
        assert not layer.training
    unobserved.train(range(6))
    for each in run, unobserved:
        each.method.synchronize()
        each.model.train()
    torch.testing.assert_close(run.weights(), unobserved.weights())


@pytest.mark.many_ranks
@pytest.mark.parametrize("kind", ["optimizer", "ddp", "hook"])
def test_one_weight_that_differs_is_noticed_and_named(comm, gloo, kind):
    run = Run(kind, gloo, compressor="int8")
    with closing(run.method):
        run.train(range(20))
        assert getattr(run.method, "in_sync", True)
        run.model[2].weight.data[17, 5] += 0.1 * (comm.rank == comm.size - 1)
        text = f"'2.weight' differs between rank 0 and rank {comm.size - 1}"
        with pytest.raises(Disagreement, match=text):
            run.train(range(45))
        assert not getattr(run.method, "in_sync", False)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("method", ["bsp", mt.LocalSGD(every=2)], ids=repr)
def test_different_splits_are_refused_under_ddp(comm, gloo, method):
    dataset = torch.utils.data.Subset(range(64), range(comm.rank, 32 + comm.rank))
    sampler, run = mt.Sampler(32, 1), Run("ddp", gloo, method, "int8")
    loader = torch.utils.data.DataLoader(dataset, batch_sampler=sampler)
    with closing(run.method), pytest.raises(Disagreement, match="random_split"):
        for _ in sampler.epochs(1):
            for step, _ in sampler.batches(loader):
                run.train([step])


def test_rounds_with_different_results_are_noticed(comm, start):
    run = start(mt.DiLoCo(every=2))
    run.train(range(2))
    run.method.synchronize()
    state = copy.deepcopy(run.method.state_dict())
    for leaf in tree_leaves(state):  # the outer momentum among them
        if torch.is_tensor(leaf) and leaf.dim():
            leaf.mul_(1 + comm.rank)
    run.method.load_state_dict(state)
    with pytest.raises(Disagreement, match="different models"):
        run.train(range(8))


def inner_module(run, step):
    run.forward = run.model
    run.backward(step)


def last_pass_unreduced(run, step):
    run.backward(step)
    with run.forward.no_sync():
        run.backward(step)


@pytest.mark.parametrize("kind", ["ddp", "hook"])
@pytest.mark.parametrize("backward", [inner_module, last_pass_unreduced])
def test_steps_with_unreduced_gradients_are_noticed(gloo, kind, backward):
    run = Run(kind, gloo, compressor="int8")
    with pytest.raises(mt.errors.Error, match="'0.weight'.* no_sync"), closing(run.method):
        for step in range(8):
            run.optimizer.zero_grad()
            backward(run, step)
            run.optimizer.step()
    assert not run.method.in_sync


@pytest.mark.parametrize("bias", [False, True])  # without one, no gradient is sent dense
def test_a_parameter_that_ddp_does_not_reduce_is_noticed(comm, bias):
    model = nn.Sequential(nn.Linear(32, 32).requires_grad_(False), nn.Linear(32, 32, bias=bias))
    ddp, optimizer = DDP(model.bfloat16()), torch.optim.SGD(model.parameters(), 0.1)
    state = mt.register_compression(ddp, "int8", optimizer=optimizer)
    model.requires_grad_()
    with warnings_with("'0.weight' differs", 1), closing(state):
        for _ in range(3):
            ddp(torch.eye(32).bfloat16()[comm.rank]).sum().backward()
            optimizer.step()


@pytest.mark.parametrize("kind", ["ddp", "hook"])
def test_weights_that_differ_by_design_cause_no_message(comm, gloo, kind, monkeypatch):
    def prepare(model):
        DDP._set_params_and_buffers_to_ignore_for_model(model, ["0.weight"])
        model[0].bias.requires_grad = False

    run = Run(kind, gloo, compressor="int8", prepare=prepare)
    run.model[0].bias.add_(comm.rank)
    monkeypatch.setattr(DriftCheck, "_report", lambda *_: pytest.fail("the checksums differ"))
    for step in range(6):
        clean = run.model[2].weight.data.clone()
        run.model[2].weight.data += comm.rank / 10  # as SAM perturbs the weights for a backward
        run.backward(step)
        run.model[2].weight.data.copy_(clean)
        run.optimizer.step()
    assert run.method.in_sync and not equal_on_all_ranks(run.model[0].weight)
    run.method.close()


@pytest.mark.mpi(min_size=2)
def test_a_save_after_an_evaluation_or_an_unused_backward_is_quiet(start):
    run = start(DILOCO)
    run.train(range(2))
    with warnings_with("this save", 0):
        with run.method.averaged_model():
            pass
        run.method.full_state_dict()
        run.backward(2)  # as for a saliency map
        run.method.full_state_dict()


def test_saves_do_not_hide_a_resting_optimizer(gloo, monkeypatch):
    monkeypatch.setattr("mpitrain.optim.hooks.optimizer_steps.UNMATCHED_STEPS", 5)
    model = DDP(nn.Linear(2, 2), process_group=gloo)
    optimizers = [torch.optim.SGD([param], 0.1) for param in model.parameters()]
    method = mt.register_synchronizer(model, optimizers, DILOCO)
    with closing(method), pytest.raises(UsageError, match="no round ends"):
        for step in range(12):
            model(torch.ones(2)).sum().backward()
            optimizers[0].step()
            if step % 3 == 0:
                method.full_state_dict()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("method", [DILOCO, mt.DiLoCo(start=9), "lean_diloco"])
def test_outer_momentum_that_was_not_loaded_warns(start, method):
    first, forgetful, resumed = (start(method) for _ in range(3))
    with warnings_with("outer momentum", 0):
        first.train(range(2))
        state = copy.deepcopy(first.method.full_state_dict())
        moments = getattr(first.optimizer, "inner", first.optimizer).state_dict()
        for run in forgetful, resumed:
            run.optimizer.load_state_dict(copy.deepcopy(moments))
        resumed.method.load_state_dict(state)
        resumed.train(range(2))
    with warnings_with("empty outer momentum", 1):
        forgetful.train(range(2))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("kind", ["optimizer", "ddp"])
@pytest.mark.parametrize("method", ["one_bit_diloco", "lean_diloco"])
def test_a_dense_warm_up_before_diloco_is_quiet(gloo, kind, method):
    run = Run("plain", gloo)
    run.train(range(2))
    if kind == "ddp":
        state = mt.register_synchronizer(run.forward, run.optimizer, method)
    else:
        run.forward = run.model
        state = mt.DistributedOptimizer(run.optimizer, run.model, synchronizer=method)
        run.optimizer = state
    with closing(state), warnings_with("outer momentum", 0):
        run.train(range(2))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "way, count",
    [
        ("plain", 1),
        ("rounds", 1),
        ("outside", 1),
        ("own plain", 0),
        ("own outside", 0),
        ("local steps", 0),
    ],
)
def test_a_head_that_nothing_averages_is_noticed(comm, gloo, way, count):
    torch.manual_seed(0)
    body, head = model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    optimizers = [torch.optim.SGD(part.parameters(), 0.1) for part in (head, body)]
    if "outside" in way:
        body, optimizers = DDP(body, process_group=gloo), [torch.optim.SGD(model.parameters(), 0.1)]
        mt.register_compression(body, "int8", optimizer=optimizers[0])
    else:
        method = mt.LocalSGD(every=2) if way == "rounds" else "bsp"
        optimizers[1] = mt.DistributedOptimizer(optimizers[1], model, synchronizer=method)
    if way == "local steps":
        optimizers[0] = mt.DistributedOptimizer(optimizers[0], model, synchronizer="local_sgd")
    torch.manual_seed(comm.rank)
    if "own" in way:
        nn.init.normal_(head.weight)  # its bias begins equal
    with warnings_with("Its gradients are not averaged", count):
        for _ in range(10):
            head(body(torch.randn(8, 4))).square().mean().backward()
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
