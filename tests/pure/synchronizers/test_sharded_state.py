"""What local methods keep in memory, and DiLoCo's sharded momentum against torch's own SGD."""

import copy
import gc

import pytest
import torch
from methods import restore, saved, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError
from mpitrain.synchronizers.local_steps import shards


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(shards, "PART_BYTES", 320)
    monkeypatch.setattr("mpitrain.synchronizers.local_steps.kernels.CACHE_CHUNK", 50)


def network():
    """Return parameters of two dtypes, one of them strided, that end inside chunks and blocks."""
    strided = torch.zeros(3, 4, 2, 5).double().to(memory_format=torch.channels_last)
    return torch.nn.ParameterList([torch.zeros(101).double(), strided, torch.zeros(7, 3)])


def gradient(param, rank, step):
    return (torch.arange(param.numel()).view(param.shape) + 7 * step + rank).sin().to(param.dtype)


def wrap(net, comm, **options):
    options = {"shard_state": True, **options}
    plain = torch.optim.SGD(net.parameters(), lr=1.0)
    return mt.DistributedOptimizer(plain, net, comm, synchronizer=mt.DiLoCo(every=2, **options))


def train(net, opt, steps):
    for step in steps:
        for param in net.parameters():
            if param.requires_grad:
                param.grad = torch.empty_like(param).copy_(gradient(param, opt.comm.rank, step))
        opt.step()
        opt.zero_grad()


def reference(sizes):
    """Return the parameters and the outer momentum after one round on each number of ranks."""
    net = network()
    outer = torch.optim.SGD(net.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    for number, size in enumerate(sizes):
        for param in net.parameters():
            steps = [(rank, 2 * number + i) for rank in range(size) for i in range(2)]
            param.grad = sum(gradient(param, *step) for step in steps) / size
        outer.step()
    return values(net), [-outer.state[param]["momentum_buffer"] for param in net.parameters()]


def assert_close(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=2e-5)  # of float32 sums up to 20


def momentum_of(state_dict):
    return state_dict["mpitrain"]["method"]["kept"]["outer momentum"]


@pytest.mark.long
def test_a_checkpoint_has_the_whole_momentum_and_resumes_on_other_ranks(tmp_path):
    def program(comm):
        net = network()
        opt = wrap(net, comm)
        with mt.Checkpoints(tmp_path, comm=comm) as checkpoints:
            first = checkpoints.load(model=net, optimizer=opt)
            train(net, opt, range(first, first + 4))
            checkpoints.save(first + 4, model=net, optimizer=opt)
        return values(net), list(momentum_of(opt.state_dict()).values())

    run(3, program)
    for result in run(5, program):
        assert_close(result, reference([3, 3, 5, 5]))


@pytest.mark.parametrize("options", [{}, {"shard_state": False}], ids=str)
def test_the_state_dicts_of_the_ranks_hold_one_shard_each_and_resume_together(options):
    def program(comm):
        net = network()
        opt = wrap(net, comm)
        train(net, opt, range(5))
        state = copy.deepcopy(opt.state_dict())
        opt.close()
        return state

    def resume(comm):
        net = network()
        opt = wrap(net, comm, **options)
        train(net, opt, range(5))  # only for the parameters
        opt.load_state_dict(states[comm.rank])
        train(net, opt, range(5, 8))
        return values(net)

    states = run(3, program)
    parts = torch.stack([momentum_of(state)["1"] for state in states])
    assert (parts != 0).sum(0).eq(1).all()
    assert_close(parts.sum(0), reference([3, 3])[1][1].contiguous())
    for result in run(3, resume):
        assert_close(result, reference([3] * 4)[0])


@pytest.mark.parametrize("how", ["synchronized", "default", "sharded"])
def test_rank_0_alone_saves_the_whole_momentum_or_the_load_warns(how, recwarn):
    def program(comm):
        net = network()
        opt = wrap(net, comm, shard_state=mt.DiLoCo().shard_state if how == "default" else True)
        train(net, opt, range(4))
        if how == "synchronized":
            opt.synchronize()
        opt.load_state_dict(comm.broadcast_object(opt.state_dict() if comm.rank == 0 else None))
        train(net, opt, range(4, 6))
        return values(net)

    first, *others = run(3, program)
    assert all(torch.equal(first, other) for other in others)
    warned = any("momentum of the other ranks are lost" in str(w.message) for w in recwarn)
    whole = torch.allclose(first, reference([3] * 3)[0], rtol=0, atol=2e-5)
    assert warned == (not whole) == (how == "sharded")


@pytest.mark.long
def test_momentum_follows_parameters_that_are_frozen_unfrozen_and_added():
    def program(comm, shard_state):
        net = network()
        net[1].requires_grad_(False)
        opt = wrap(net, comm, shard_state=shard_state, fragments=2)
        train(net, opt, range(4))
        net[1].requires_grad_(True)
        train(net, opt, range(4, 8))
        net[0].requires_grad_(False)
        net.append(torch.zeros(9))
        opt.add_param_group({"params": [net[3]]})
        train(net, opt, range(8, 12))
        net[0].requires_grad_(True)
        with opt.join():
            for step in range(12, 12 + 3 * comm.rank):
                train(net, opt, [step])
                if step == 15:
                    opt.synchronize()
                    opt.synchronize()
        return values(net), momentum_of(opt.state_dict()), torch.tensor(opt.traffic.drift)

    assert_close(*(run(3, lambda comm, s=s: program(comm, s)) for s in (True, False)))


def test_parameters_that_share_memory_take_the_outer_step_once():
    def program(comm):
        net = torch.nn.ParameterList([torch.zeros(4), torch.zeros(4)])
        net[1].data = net[0].data
        opt = wrap(net, comm)
        for _ in range(2):
            net[1].grad = torch.full((4,), -1.0 - comm.rank)
            opt.step()
        return net[0].tolist()

    assert run(3, program) == [pytest.approx([0.7 * 1.9 * 4] * 4)] * 3


def test_an_error_in_an_exchange_leaves_the_model_and_anchors_of_the_last_round():
    def fail(replica):
        raise TimeoutError

    def program(comm):
        net = network()
        opt = wrap(net, comm)
        train(net, opt, range(2))
        opt.coordinator.method.rounds._method._outer.wait = fail
        with pytest.raises(TimeoutError):
            train(net, opt, range(2, 4))
        del opt.coordinator.method.rounds._method._outer.wait
        anchors = copy.deepcopy(
            opt.communication_state()["plan"]["method"]["rounds"]["way"]["anchors"]
        )
        assert_close((values(net), values(torch.nn.ParameterList(anchors.values()))), (last, last))
        opt.synchronize()  # an outer step without deltas
        return values(net)

    last, momentum = reference([3])
    expected = last + 0.7 * 0.9**2 * values(torch.nn.ParameterList(momentum))
    assert_close(run(3, program), [expected] * 3)


def test_shard_state_is_true_or_false():
    with pytest.raises(UsageError, match="shard_state='no'.*give True or False"):
        mt.DiLoCo(shard_state="no")


def tensor_bytes():
    storages = [item.untyped_storage() for item in gc.get_objects() if type(item) in TENSORS]
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())


TENSORS = torch.Tensor, torch.nn.Parameter


@pytest.mark.long
@pytest.mark.parametrize(
    "options, copies",
    [
        ({"synchronizer": mt.LocalSGD(every=2)}, 1),
        ({"synchronizer": mt.DiLoCo(every=2)}, 2),
        ({"synchronizer": mt.DiLoCo(every=2, shard_state=True)}, 1 + 1 / 3),
        ({"synchronizer": mt.DiLoCo(every=2), "compressor": "top_k"}, 4),
        ({"synchronizer": mt.DiLoCo(every=2, delay=1)}, 3),
    ],
    ids=["local_sgd", "diloco", "sharded", "residuals", "delay"],
)
def test_a_rank_keeps_the_same_copies_after_a_resume(options, copies, monkeypatch):
    monkeypatch.setattr(shards, "PART_BYTES", 1 << 15)
    nbytes, size = 4 * 4 * 64 * 64, 3

    def program(comm):
        def held():
            comm.barrier()
            found = tensor_bytes() if comm.rank == 0 else None
            return (comm.broadcast_object(found) - before) / size / nbytes - 1

        net = torch.nn.ParameterList(torch.zeros(64, 64) for _ in range(4))
        plain = torch.optim.SGD(net.parameters(), lr=1.0)
        opt = mt.DistributedOptimizer(plain, net, comm, **options)
        train(net, opt, range(3))
        new = held()
        restore(saved(net, opt), net, opt)
        train(net, opt, range(3))
        return new, held()

    gc.collect()
    before = tensor_bytes()
    gc.disable()  # a copy must not wait for the collector
    try:
        assert run(size, program)[0] == pytest.approx((copies, copies), abs=0.05)
    finally:
        gc.enable()
