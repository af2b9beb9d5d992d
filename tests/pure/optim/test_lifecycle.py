"""close(), add_param_group, a second optimizer and lazy modules, against plain torch."""

import copy
import gc
import threading
import weakref
from contextlib import nullcontext

import pytest
import torch
from methods import batch, loss_of, network, optimizer_for, sgd, trained, values
from patience import PATIENCE, until

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import Disagreement, UsageError

SIZE = 3
SCHEDULES = [{}, {"schedule": "priority"}, {"schedule": "dear"}]
EXACT = [*SCHEDULES, {"synchronizer": mt.LocalSGD(every=1)}]  # each equals one process
STATEFUL = [
    {"compressor": mt.TopK(0.1)},
    {"compressor": "power_sgd"},
    {"synchronizer": mt.DiLoCo(every=2), "compressor": mt.TopK(0.1)},
    {"synchronizer": mt.LocalSGD(every=3, start=2), "compressor": mt.TopK(0.1)},
]
OTHERS = [
    {"schedule": "dear", "shard_state": False},
    {"schedule": "dear", "compressor": "int8"},
    {"schedule": "priority", "compressor": "top_k"},
    {"synchronizer": mt.DiLoCo(every=4, fragments=2, delay=1)},
    {"synchronizer": mt.LocalSGD(every=2, between="nodes")},
    {"synchronizer": mt.OneBitAdam(start=2)},
    *({"synchronizer": name} for name in mt.synchronizers.TABLE),
    *({"compressor": name} for name in mt.compressors.TABLE),
]


def adam(params):
    return torch.optim.Adam(params, lr=0.01)


def train(net, opt, ranks, steps):
    for step in steps:
        opt.zero_grad()
        loss_of(net, torch.cat([batch(rank, step) for rank in ranks])).backward()
        opt.step()


def assert_equals_plain_torch(program, size=SIZE, **options):
    """Compare program(wrap, ranks), which returns a model, on `size` ranks and in one process."""
    expected = values(program(lambda inner, net: inner, range(size)))

    def on_rank(comm):
        def wrap(inner, net):
            return mt.DistributedOptimizer(inner, net, comm, **options)

        return values(program(wrap, [comm.rank]))

    found = run(size, on_rank)
    assert all(torch.equal(each, found[0]) for each in found)
    torch.testing.assert_close(found[0], expected, rtol=0, atol=1e-11)


def is_plain(net):
    return all(
        type(p) is torch.nn.Parameter
        and not p._post_accumulate_grad_hooks
        and p.untyped_storage().nbytes() == p.nbytes
        for p in net.parameters()
    ) and not any(m._forward_pre_hooks or m._state_dict_pre_hooks for m in net.modules())


@pytest.mark.parametrize("options", EXACT, ids=str)
def test_after_close_the_wrapped_optimizer_continues_alone(options):
    def program(wrap, ranks):
        net = network()
        inner = sgd(net.parameters())
        opt = wrap(inner, net)
        with nullcontext() if opt is inner else opt:
            train(net, opt, ranks, range(3))
        if opt is not inner:
            opt.close()
            assert is_plain(net) and opt.steps == 3 and opt.traffic.dense and not opt.sharded
            assert len(opt.state_dict()["state"]) == 4
            with pytest.raises(UsageError, match="is closed"):
                opt.step()
        train(net, inner, range(SIZE), range(3, 5))
        return net

    assert_equals_plain_torch(program, **options)


def test_an_exception_on_one_rank_leaves_the_block_without_communicating():
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm)
        if comm.rank == 1:
            with pytest.raises(KeyError), opt:
                raise KeyError
        return is_plain(net)

    network()
    assert run(2, program) == [False, True]


@pytest.mark.long
@pytest.mark.parametrize("options", EXACT, ids=str)
@pytest.mark.parametrize("same_inner", [False, True])
def test_a_new_optimizer_replaces_one_that_is_still_alive(options, same_inner):
    def program(wrap, ranks):
        net = network()
        inner = sgd(net.parameters())
        first = wrap(inner, net)
        train(net, first, ranks, range(3))
        second = wrap(inner if same_inner else sgd(net[2].parameters()), net)
        train(net, second, ranks, range(3, 6))
        if first is not inner:
            with pytest.raises(UsageError, match="by a newer one"):
                first.step()
        return net

    assert_equals_plain_torch(program, **options)


@pytest.mark.parametrize(
    "size, first, second",
    [
        (1, "bsp", "bsp"),
        (2, "local_sgd", "local_sgd"),
        (2, "bsp", "local_sgd"),
        (2, "local_sgd", "bsp"),
    ],
)
def test_two_optimizers_share_parameters_unless_both_reduce_in_backward(size, first, second):
    def program(comm):
        net = network()
        inners = [sgd(net.parameters()), sgd(net[2].parameters())]
        opts = (
            inners
            if comm is None
            else [
                mt.DistributedOptimizer(inner, net, comm, synchronizer=name)
                for inner, name in zip(inners, (first, second), strict=True)
            ]
        )
        for step in range(4):
            if step == 2:
                opts[1].add_param_group({"params": net[0].bias})
            train(net, opts[step % 2], [0], [step])  # equal batches, so that averaging is exact
        return values(net)

    expected = program(None)
    torch.testing.assert_close(run(size, program), [expected] * size, rtol=0, atol=1e-12)


def test_local_steps_take_over_the_sharded_state_of_the_same_torch_optimizer():
    def program(comm):
        net = network()
        opt = inner = sgd(net.parameters())
        for options in ({"schedule": "dear"}, {"synchronizer": "local_sgd"}):
            opt = mt.DistributedOptimizer(inner, net, comm, **options) if comm else inner
            train(net, opt, [0], range(2))
        return values(net)

    expected = program(None)
    torch.testing.assert_close(run(2, program), [expected] * 2, rtol=0, atol=1e-12)


def test_an_optimizer_stays_open_if_the_ranks_disagree_on_the_next():
    def program(comm):
        net = network()
        first = mt.DistributedOptimizer(sgd(net.parameters()), net, comm)
        with pytest.raises(Disagreement, match="check_every"):
            mt.DistributedOptimizer(sgd(net.parameters()), net, comm, check_every=comm.rank)
        train(net, first, [comm.rank], range(1))

    network()
    run(2, program)


@pytest.mark.long
def test_the_old_optimizer_may_be_gone_on_some_ranks_only():
    def program(wrap, ranks):
        net = network()
        first = wrap(adam(net.parameters()), net)
        train(net, first, ranks, range(2))
        if ranks == [1]:
            del first
        train(net, wrap(adam(net.parameters()), net), ranks, range(2, 4))
        return net

    assert_equals_plain_torch(program, schedule="dear")


@pytest.mark.parametrize("size", [1, 2])
def test_a_model_that_holds_its_optimizer_is_collected(size):
    def program(comm):
        net = network()
        if size == 1:
            net.register_buffer("count", torch.zeros(1))
        net.optimizer = mt.DistributedOptimizer(sgd(net.parameters()), net, comm)
        train(net, net.optimizer, [comm.rank], range(1))
        return weakref.ref(net)

    network()
    nets = run(size, program)
    until(lambda: gc.collect() >= 0 and not any(net() for net in nets))


def test_parameters_that_were_in_flight_are_collected_after_close():
    def program(comm):
        net = network()
        with mt.DistributedOptimizer(sgd(net.parameters()), net, comm, schedule="dear") as opt:
            train(net, opt, [comm.rank], range(2))
        return [weakref.ref(param) for param in net.parameters()]

    params = run(2, program)[0]
    until(lambda: gc.collect() >= 0 and all(param() is None for param in params))


@pytest.mark.long
@pytest.mark.parametrize("options", SCHEDULES, ids=str)
@pytest.mark.parametrize("when", ["between steps", "on the inner", "in no_sync", "after backward"])
def test_a_group_added_later_trains_as_in_torch(options, when):
    def program(wrap, ranks):
        net = network()
        inner = adam(net[2].parameters())
        opt = wrap(inner, net)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(opt, 0.5)
        train(net, opt, ranks, range(3))
        group = {"params": net[0].parameters(), "lr": 0.02}
        if when in ("in no_sync", "after backward"):
            opt.zero_grad()
            with getattr(opt, "no_sync", nullcontext)() if when == "in no_sync" else nullcontext():
                loss_of(net, torch.cat([batch(rank, 9) for rank in ranks])).backward()
                opt.add_param_group(group)
            opt.step()
        else:
            if ranks == [1]:
                net[0].bias.data += 1  # the broadcast undoes it
            (inner if when == "on the inner" else opt).add_param_group(group)
        scheduler.step()
        train(net, opt, ranks, range(3, 6))
        return net

    assert_equals_plain_torch(program, **options)


@pytest.mark.long
@pytest.mark.parametrize("options", STATEFUL, ids=str)
def test_adding_a_frozen_group_changes_nothing_for_the_others(options):
    def program(comm, added):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, **options)
        train(net, opt, [comm.rank], range(2 if "start=2" in str(options) else 4))
        if added:
            opt.add_param_group({"params": [torch.zeros(3, dtype=torch.float64)]})
        train(net, opt, [comm.rank], range(4, 8))
        opt.close()
        return values(net), opt.steps

    network()
    found, expected = (run(2, lambda comm, added=added: program(comm, added)) for added in (1, 0))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)


@pytest.mark.long
@pytest.mark.parametrize("options", STATEFUL + OTHERS, ids=str)
def test_every_method_keeps_its_state_and_trains_an_added_group(options):
    def program(comm):
        net = network()
        net[0].requires_grad_(False)
        inner = optimizer_for(options, net[2].parameters(), 0.1)
        opt = mt.DistributedOptimizer(inner, net, comm, **options)
        train(net, opt, [comm.rank], range(5))
        opt.add_param_group({"params": net[0].requires_grad_(True).parameters()})
        assert opt.steps >= 5 and opt.traffic.dense > 0
        train(net, opt, [comm.rank], range(5, 10))
        opt.synchronize()
        before = copy.deepcopy(opt.communication_state()["plan"]["method"])
        opt.add_param_group({"params": [torch.zeros(3, dtype=torch.float64)]})
        after = opt.communication_state()["plan"]["method"]
        for state in (before, after):  # a fixed period does not use its count of rounds
            state["rounds"].get("way", {}).get("pace", {}).pop("rounds", None)
        assert after["rounds"] == before["rounds"]
        torch.testing.assert_close(after["kept"], before["kept"], rtol=0, atol=0)
        opt.close()
        assert is_plain(net) and not torch.equal(net[0].bias, network()[0].bias)
        return values(net)

    network()
    threads = threading.active_count()
    found = run(SIZE, program)
    assert all(torch.equal(each, found[0]) for each in found)
    until(lambda: threading.active_count() <= threads)


@pytest.mark.parametrize("name", ["backup", "cocod", "lasg", "ssp", "stale"])
def test_a_single_rank_takes_plain_steps(name):
    def program(wrap, ranks):
        train(net := network(), wrap(sgd(net.parameters()), net), ranks, range(3))
        return net

    assert_equals_plain_torch(program, size=1, synchronizer=name)


@pytest.mark.long
@pytest.mark.parametrize("method", [mt.Gossip([(0, 1), (1, 2), (2, 0), (0, 2)]), mt.SSP()])
def test_a_layer_that_is_unfrozen_within_a_round_trains(method):
    def program(comm, frozen):
        net = network()
        net[0].requires_grad_(not frozen)
        groups = [{"params": net[0].parameters(), "lr": 0.0}, {"params": net[2].parameters()}]
        opt = mt.DistributedOptimizer(torch.optim.SGD(groups, 0.1), net, comm, synchronizer=method)
        train(net, opt, [comm.rank], range(3))
        net[0].requires_grad_(True)
        opt.param_groups[0]["lr"], opt.param_groups[1]["lr"] = 0.1, 0.0
        train(net, opt, [comm.rank], range(3, 7))
        opt.close()
        assert not torch.allclose(net[0].bias, network()[0].bias)
        return values(net[2])

    network()
    found, expected = (run(SIZE, lambda comm, x=x: program(comm, x)) for x in (True, False))
    assert all(torch.equal(each, found[0]) for each in found)
    if isinstance(method, mt.Gossip):  # push-sum keeps the mean of the ranks; SSP depends on timing
        torch.testing.assert_close(found, expected)


def test_a_closed_optimizer_is_its_inner_one_and_none_is_pickled():
    ((_, opt, net),) = trained(1, 1)
    with pytest.raises(UsageError, match="state_dict"):
        copy.deepcopy(opt)
    layout = opt.layout
    opt.close()
    opt.zero_grad()
    assert net[0].weight.grad is None and opt.layout == layout and "SGD" in repr(opt)
    torch.testing.assert_close(opt.full_state_dict()["state"], opt.inner.state_dict()["state"])


def test_a_closed_optimizer_is_not_saved_alone_or_in_a_list(tmp_path):
    ((_, opt, net),) = trained(1, 1)
    opt.close()
    with mt.Checkpoints(tmp_path, comm="self") as checkpoints:
        for optimizer in opt, [opt, sgd([torch.zeros(1, requires_grad=True)])]:
            with pytest.raises(UsageError, match="is closed"):
                checkpoints.save(1, model=net, optimizer=optimizer)


def test_one_sharded_number_is_clipped_and_no_other_communicator_takes_it():
    def program(comm):
        net = torch.nn.Linear(1, 1, bias=False)
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, schedule="dear")
        for _ in range(3):
            opt.zero_grad()
            net(torch.tensor([comm.rank + 1.0])).backward()
            assert opt.clip_grad_norm_(1.0) == pytest.approx(2)  # two ranks have no piece
            opt.step()
        with pytest.raises(UsageError, match="on another communicator"):
            mt.DistributedOptimizer(sgd(net.parameters()), net, comm.split(0))
        opt.close()

    run(SIZE, program)


@pytest.mark.long
def test_a_refused_group_changes_nothing():
    def program(wrap, ranks):
        net, other = network(), torch.nn.Linear(2, 2)
        opt, second = wrap(adam(net.parameters()), net), wrap(sgd(other.parameters()), other)
        train(net, opt, ranks, range(2))
        if len(ranks) == 1:
            odd = ranks == [2]
            with pytest.raises(Disagreement, match=r"is \(3,\) on rank 0 and \(4,\) on rank 2"):
                opt.add_param_group({"params": torch.zeros(3 + odd)})
            with pytest.raises(Disagreement, match="lr of parameter group 1"):
                opt.add_param_group({"params": torch.zeros(3), "lr": 1 + odd})
            with pytest.raises(UsageError, match="on rank 2: .*more than one parameter group"):
                opt.add_param_group({"params": net[0].bias if odd else torch.zeros(3)})
            with pytest.raises(UsageError, match="belongs to another DistributedOptimizer"):
                opt.add_param_group({"params": second.param_groups[0]["params"]})
            with opt.join():
                for action in (opt.close, lambda: opt.add_param_group({"params": []})):
                    with pytest.raises(UsageError, match="before or after optimizer.join"):
                        action()
            assert len(opt.param_groups) == 1 and opt.sharded
        train(net, opt, ranks, range(2, 4))
        return net

    assert_equals_plain_torch(program, schedule="dear")


def test_a_group_is_added_while_a_late_backup_rank_still_steps():
    finished = threading.Semaphore(0)

    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer="backup")
        train(net, opt, [comm.rank], [0])
        if comm.rank == 2:
            assert finished.acquire(timeout=PATIENCE) and finished.acquire(timeout=PATIENCE)
        train(net, opt, [comm.rank], [1])
        finished.release()
        opt.add_param_group({"params": [torch.zeros(3, dtype=torch.float64)]})
        opt.close()
        return values(net)

    first, *others = run(SIZE, program)
    assert all(map(first.equal, others))


def test_a_group_added_on_one_rank_leaves_the_closure_to_the_wrapped_optimizer():
    class Ignoring(torch.optim.SGD):
        def step(self, closure=None):
            pass

    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(Ignoring(net[2].parameters()), net, comm)
        opt.inner.add_param_group({"params": net[0].parameters()})
        opt.step(lambda: 1 / 0)

    run(1, program)


class Lazy(torch.nn.LazyLinear):
    """Draws from a generator of its own, because threaded ranks share the global one."""

    cls_to_become = None

    def __init__(self, features, seed):
        self.seed = seed
        super().__init__(features, dtype=torch.float64)

    def reset_parameters(self):
        if self.in_features and not self.has_uninitialized_params():
            for param in self.parameters():
                param.data.normal_(std=0.2, generator=torch.Generator().manual_seed(self.seed))


def lazy_network(seed):
    norm = torch.nn.LazyBatchNorm1d(dtype=torch.float64).eval()
    return torch.nn.Sequential(Lazy(32, seed), norm, torch.nn.Tanh(), Lazy(16, seed))


@pytest.mark.long
@pytest.mark.parametrize("options", EXACT, ids=str)
@pytest.mark.parametrize("first", ["plain", "no_sync", "closure"])
def test_lazy_modules_train_from_the_weights_of_rank_0(options, first):
    def program(wrap, ranks):
        net = lazy_network(seed=ranks[0])
        opt = wrap(sgd(net.parameters()), net)

        def backward():
            loss = loss_of(net, torch.cat([batch(rank, 9) for rank in ranks]))
            loss.backward()
            return loss

        if first == "closure" and "schedule" not in options:
            opt.step(backward)
        else:
            with getattr(opt, "no_sync", nullcontext)() if first == "no_sync" else nullcontext():
                backward()
            opt.step()
        train(net, opt, ranks, range(2))
        assert not net[0]._forward_pre_hooks or "schedule" in options
        assert len(ranks) > 1 or opt.sharded == (options.get("schedule") == "dear")
        return net

    assert_equals_plain_torch(program, **options)


@pytest.mark.long
@pytest.mark.parametrize("options", SCHEDULES, ids=str)
def test_a_lazy_module_may_get_its_first_input_late(options):
    def program(wrap, ranks):
        body, head = network(), Lazy(16, seed=ranks[0])
        net = torch.nn.Sequential(body, head)
        opt = wrap(adam(net.parameters()), net)
        train(body, opt, ranks, range(2))
        train(net, opt, ranks, range(2, 4))
        return net

    assert_equals_plain_torch(program, **options)


def test_lazy_modules_are_compressed_by_name_and_resume_from_a_state_dict():
    def program(comm):
        nets = [lazy_network(comm.rank), lazy_network(7)]
        first, second = (
            mt.DistributedOptimizer(
                sgd(net.parameters()), net, comm, compressor={"3.weight": "top_k"}
            )
            for net in nets
        )
        train(nets[0], first, [comm.rank], range(2))
        nets[1].load_state_dict(nets[0].state_dict())
        second.load_state_dict(copy.deepcopy(first.state_dict()))
        assert first.traffic.residual > 0
        for net, opt in zip(nets, (first, second), strict=True):
            train(net, opt, [comm.rank], range(2, 4))
        assert torch.equal(*map(values, nets))

    run(2, program)


def test_lazy_modules_that_cannot_be_followed_are_refused():
    def program(comm):
        net, outside = lazy_network(0), Lazy(2, 0)
        with pytest.raises(UsageError, match="lazy parameter that is not in the model"):
            mt.DistributedOptimizer(sgd(outside.parameters()), net, comm)
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, "dear")
        with pytest.raises(UsageError, match="first forward of a lazy module"), opt.join():
            net(batch(0, 0))

    run(2, program)
