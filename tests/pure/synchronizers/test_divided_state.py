"""With between="nodes", a node's ranks divide anchors, outer momentum and residuals.

The oracle for the bits is the same run without a division, which other tests compare with torch.
"""

import copy
import gc
from functools import partial
from pathlib import Path

import pytest
import torch
from methods import batch, loss_of, network, sgd, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.optim.method import communication

network(0)  # drawn before there are threads
pytestmark = pytest.mark.filterwarnings("ignore:saves, snapshots")
EVEN, UNEVEN = (0, 0, 1, 1), (0, 0, 0, 1, 1)
ONE_BIT = {"synchronizer": mt.OneBitDiLoCo(2, between="nodes")}
DILOCO = {"synchronizer": mt.DiLoCo(2, between="nodes")}
METHODS = {
    "one_bit_diloco": ONE_BIT,
    "overlap": {"synchronizer": mt.OneBitDiLoCo(2, overlap=True, between="nodes")},
    "local_sgd": {"synchronizer": mt.LocalSGD(2, between="nodes")},
    "streaming": {"synchronizer": mt.DiLoCo(2, fragments=2, delay=1, mixing=0.5, between="nodes")},
    "stochastic": {**DILOCO, "compressor": mt.compressors.Int4("stochastic")},
    "sparse_loco": {"synchronizer": mt.SparseLoCo(2, between="nodes")},
}


def start(comm, options=ONE_BIT, optimizer=sgd):
    """The first matrix is column-major, so its pieces are scattered in a file."""
    net = network()
    net[0].weight.data = net[0].weight.data.t().contiguous().t()
    return net, mt.DistributedOptimizer(optimizer(net.parameters()), net, comm, **options)


def train(net, opt, steps):
    for step in steps:
        opt.zero_grad()
        loss_of(net, batch(opt.comm.rank, step)).backward()
        opt.step()
    return values(net)


def on(nodes, program):
    return run(len(nodes), program, nodes=nodes, turns=True, seconds=20)


def undivided(nodes, program):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(communication, "can_divide", lambda *_: False)
        return on(nodes, program)


def assert_equal(found, expected, atol=0):
    torch.testing.assert_close(found, expected, rtol=0, atol=atol)


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize("nodes", [EVEN, UNEVEN], ids=str)
def test_a_division_changes_no_bit_of_weights_and_saved_state(name, nodes):
    def program(comm):
        net, opt = start(comm, METHODS[name])
        train(net, opt, range(4))
        opt.full_state_dict()
        train(net, opt, range(4, 9))
        kept = opt.full_state_dict()["mpitrain"]["method"]["kept"]
        return values(net), kept

    assert_equal(on(nodes, program), undivided(nodes, program))


@pytest.mark.parametrize("options", [ONE_BIT, DILOCO], ids=["one_bit_diloco", "diloco"])
def test_pieces_follow_when_parameters_are_frozen_unfrozen_added_and_restrided(options):
    def program(comm):
        net, opt = start(comm, options)
        net[2].requires_grad_(False)
        train(net, opt, range(3))
        net[2].requires_grad_(True)
        train(net, opt, range(3, 7))
        net[2].requires_grad_(False)
        train(net, opt, range(7, 9))
        opt.full_state_dict()
        train(net, opt, range(9, 11))
        net[2].requires_grad_(True)
        net.append(copy.deepcopy(network()[2]).requires_grad_())
        net[3].weight.data = net[3].weight.data[:, :16].clone()
        opt.add_param_group({"params": net[3].parameters()})
        train(net, opt, range(11, 14))
        net[0].weight.data = net[0].weight.data.contiguous()
        return train(net, opt, range(14, 17))

    assert_equal(on(EVEN, program), undivided(EVEN, program), atol=1e-12)


def tensor_bytes():
    gc.collect()
    tensors = (x for x in gc.get_objects() if type(x) is torch.Tensor and x.is_cpu)
    storages = (x.untyped_storage() for x in tensors if x.layout is torch.strided)
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())


@pytest.mark.parametrize("name, models", [("one_bit_diloco", 3), ("local_sgd", 1)])
def test_a_node_holds_its_state_once_also_after_a_save_and_a_load(name, models, tmp_path):
    def held(options):
        def program(comm):
            net = torch.nn.ParameterList([torch.zeros(300, 512)])
            opt = mt.DistributedOptimizer(torch.optim.SGD(net.parameters()), net, comm, **options)
            counts = []
            directory = tmp_path / str(len(options))
            with mt.Checkpoints(directory, comm=comm, keep_divided=True) as checkpoints:
                for action in checkpoints.save, checkpoints.load, None:
                    opt.step(), opt.step()
                    if action:
                        action(*[2] * (action == checkpoints.save), model=net, optimizer=opt)
                    comm.barrier()
                    counts.append(comm.rank == 0 and tensor_bytes() / net[0].nbytes)
                    comm.barrier()
            return torch.tensor(counts)

        return on(UNEVEN, program)[0]

    per_node = (held(METHODS[name]) - held({})) / 2
    assert per_node[-1] == pytest.approx(models, abs=0.1)
    assert max(per_node) < models + 0.1


@pytest.mark.parametrize("name", ["one_bit_diloco", "overlap"])
def test_a_checkpoint_resumes_on_any_nodes_as_without_a_division(name, tmp_path):
    def save(comm):
        net, opt = start(comm, METHODS[name])
        train(net, opt, range(6))
        with mt.Checkpoints(tmp_path, comm=comm, keep_divided=True) as checkpoints:
            checkpoints.save(6, model=net, optimizer=opt)
        return train(net, opt, range(6, 12))

    def resume(comm):
        net, opt = start(comm, METHODS[name])
        mt.Checkpoints(tmp_path, comm=comm).load(model=net, optimizer=opt)
        return train(net, opt, range(6, 12))

    continued = on(UNEVEN, save)
    assert_equal(on(UNEVEN, resume), continued)
    assert_equal(on((0, 1, 1), resume), undivided((0, 1, 1), resume))
    assert_equal(on(EVEN, resume), undivided(EVEN, resume))


def own_state(comm, steps):
    """Return this rank's state dicts at `steps`, after a save at step 4, and the later weights."""
    net, opt = start(comm)
    train(net, opt, range(4))
    opt.full_state_dict()
    train(net, opt, range(4, steps))
    return copy.deepcopy((net.state_dict(), opt.state_dict())), train(net, opt, range(steps, 12))


def resumed(nodes, states, steps, runner=on):
    def program(comm):
        net, opt = start(comm)
        for part, state in zip((net, opt), copy.deepcopy(states[comm.rank]), strict=True):
            part.load_state_dict(state)
        return train(net, opt, range(steps, 12))

    return runner(nodes, program)


@pytest.mark.parametrize("steps", [5, 7, 8])
def test_each_ranks_own_state_dict_resumes_exactly(steps):
    states, expected = zip(*on(UNEVEN, lambda comm: own_state(comm, steps)), strict=True)
    assert_equal(resumed(UNEVEN, states, steps), expected)


def test_divided_state_dicts_load_without_a_division():
    states, expected = zip(*on(EVEN, lambda comm: own_state(comm, 8)), strict=True)
    assert_equal(resumed(EVEN, states, 8, undivided), expected, atol=1e-12)


def test_the_released_state_dicts_of_the_ranks_continue_as_in_their_release():
    """af840808 has written the results of `own_state` at step 7."""
    path = Path(__file__).parents[1] / "released/between-nodes-af840808.pt"
    states, expected = zip(*torch.load(path), strict=True)
    assert_equal(resumed(EVEN, states, 7), expected, atol=1e-12)


@pytest.mark.filterwarnings("ignore:rank 1 of 4 loads")
@pytest.mark.parametrize("momentum", [0, 0.5])
def test_the_state_dict_of_rank_0_has_the_whole_outer_momentum(momentum):
    """It has after `synchronize()`, and with a stateless optimizer after any round."""

    def program(comm):
        net, opt = start(comm, DILOCO, lambda params: torch.optim.SGD(params, 0.3, momentum))
        train(net, opt, range(4))
        if momentum:
            opt.synchronize()
        state = comm.broadcast_object(opt.state_dict())
        opt.load_state_dict(state)
        return train(net, opt, range(4, 8))

    assert_equal(on(EVEN, program), undivided(EVEN, program))


@pytest.mark.parametrize("before", ["load", "save", "synchronize", "checkpoint", "resume"])
def test_a_complete_state_dict_stays_complete_until_the_next_step(before, tmp_path):
    def program(comm):
        net, opt = start(comm)
        train(net, opt, range(4))
        keep_divided = before in ("save", "synchronize")
        with mt.Checkpoints(tmp_path, comm=comm, keep_divided=keep_divided) as checkpoints:
            if before in ("checkpoint", "resume"):
                checkpoints.save(4, model=net, optimizer=opt)
                if before == "resume":
                    checkpoints.load(model=net, optimizer=opt)
            elif before == "synchronize":
                checkpoints.save(4, model=net, optimizer=opt)
                opt.synchronize()
            elif before == "save":
                opt.full_state_dict()
                checkpoints.save(4, model=net, optimizer=opt)
            else:
                opt.load_state_dict(opt.full_state_dict())
        own = copy.deepcopy(opt.state_dict()["mpitrain"]["method"])
        assert own["owner"] is None
        assert_equal(own["kept"], opt.full_state_dict()["mpitrain"]["method"]["kept"])

    on(EVEN, program)


def test_own_state_dicts_within_a_round_resume_after_a_layer_was_frozen():
    def program(comm, restarts):
        net, opt = start(comm, DILOCO)
        train(net, opt, range(2))
        net[0].requires_grad_(False)
        train(net, opt, range(2, 3))
        if restarts:
            weights, state = copy.deepcopy((net.state_dict(), opt.state_dict()))
            net, opt = start(comm, DILOCO)
            net[0].requires_grad_(False)
            net.load_state_dict(weights)
            opt.load_state_dict(state)
        return train(net, opt, range(3, 6))

    assert_equal(*(on(EVEN, partial(program, restarts=each)) for each in (True, False)))


def test_weights_that_differ_within_a_node_are_all_averaged():
    def program(comm):
        net, opt = start(comm, DILOCO)
        for step in 0, 2:
            train(net, opt, [step])
            net[0].weight.data.add_(0.01 * comm.rank**2)
            train(net, opt, [step + 1])
        return values(net)

    assert_equal(on(UNEVEN, program), undivided(UNEVEN, program), atol=1e-12)


def test_renormalized_embeddings_and_overlapping_parameters_are_not_divided():
    memory = torch.zeros(8)
    halves, overlapping = [memory[:4], memory[4:]], [memory[:5], memory[4:]]
    assert communication.can_divide(torch.nn.Embedding(2, 2), halves, [])
    assert not communication.can_divide(torch.nn.Embedding(2, 2, max_norm=1), halves, [])
    assert not communication.can_divide(torch.nn.Embedding(2, 2), overlapping, [])
