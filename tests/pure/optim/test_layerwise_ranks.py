"""Layer-wise optimizers on several ranks give what one process gives, and keep tensors whole."""

import re
from functools import partial
from pathlib import Path

import pytest
import torch
from methods import batch, loss_of, network, trained, values

import mpitrain as mt
from mpitrain import compressors
from mpitrain.comm.threaded import run

PAGE = (Path(__file__).resolve().parents[3] / "docs" / "large-batches.md").read_text()
GROUPS = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)[-1]
SIZE, STEPS = 3, 4
LARS = partial(mt.LARS, lr=0.3, weight_decay=0.01, trust_coefficient=0.1)
LAMB = partial(mt.LAMB, lr=0.02, weight_decay=0.1, min_rms=0.11)  # between the two matrices
BOTH = pytest.mark.parametrize("make", [LARS, LAMB], ids=["lars", "lamb"])
SCHEDULES = {name: {"schedule": name} for name in ("dear", "at_end", "wait_free", "priority")}
SCHEDULES["dear, whole state"] = {"schedule": "dear", "shard_state": False}


def one_process(make, sizes):
    """Return the parameters after a step on the joined batches of each number of ranks."""
    net = network()
    optimizer = make(net.parameters())
    for step, size in enumerate(sizes):
        optimizer.zero_grad()
        loss_of(net, torch.cat([batch(rank, step) for rank in range(size)])).backward()
        optimizer.step()
    return values(net)


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-11)


@pytest.mark.few(5)
@pytest.mark.filterwarnings("error:.*falls back")  # which would give the right result too
@BOTH
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_every_schedule_gives_one_process(make, schedule):
    results = trained(SIZE, STEPS, make, bucket_bytes=5000, **SCHEDULES[schedule])
    for found, optimizer, _ in results:
        assert_close(found, one_process(make, [SIZE] * STEPS))
        assert optimizer.sharded == (schedule == "dear")


@pytest.mark.rare
@pytest.mark.filterwarnings("ignore:.*falls back")
@pytest.mark.parametrize("schedule", ["dear", "priority"])
@pytest.mark.parametrize("foreach", [False, True])
@pytest.mark.parametrize("name", ["LARS", "Lamb", "NovoGrad", "Fromage"])
def test_layerwise_optimizers_of_another_package_give_one_process(name, foreach, schedule):
    import pytorch_optimizer

    make = partial(getattr(pytorch_optimizer, name), lr=0.02, foreach=foreach)
    for found, _, _ in trained(SIZE, STEPS, make, bucket_bytes=5000, schedule=schedule):
        assert_close(found, one_process(make, [SIZE] * STEPS))


@pytest.mark.rare
@BOTH
@pytest.mark.parametrize(
    "compressor, schedule",
    [*((name, "wait_free") for name in compressors.TABLE), ("int8", "dear"), ("bf16", "priority")],
)
def test_compressed_gradients_get_the_update_of_one_process(make, compressor, schedule):
    if compressor == "dgc":  # it has a momentum of its own
        make = partial(LARS, momentum=0.0) if make is LARS else partial(LAMB, betas=(0.0, 0.999))
    network()  # drawn before the threads start

    def program(comm):
        net, plain_net = network(), network()
        plain = make(plain_net.parameters())
        optimizer = mt.DistributedOptimizer(
            make(net.parameters()), net, comm, schedule=schedule, compressor=compressor
        )
        for step in range(STEPS):
            optimizer.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            optimizer.synchronize()
            for param, source in zip(plain_net.parameters(), net.parameters(), strict=True):
                param.grad = source.grad.clone()
            optimizer.step()
            plain.step()
        optimizer.synchronize(gradients=False)
        return values(net), values(plain_net)

    results = run(SIZE, program)
    for found, _ in results:
        assert_close(found, results[0][1])


@BOTH
def test_local_sgd_averages_the_parameters_and_the_state_of_separate_processes(make):
    nets = [network() for _ in range(SIZE)]
    optimizers = [make(net.parameters()) for net in nets]
    for rank, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
        for step in range(2):
            optimizer.zero_grad()
            loss_of(net, batch(rank, step)).backward()
            optimizer.step()
    states = [optimizer.state_dict()["state"] for optimizer in optimizers]
    expected = {
        index: {name: sum(state[index][name] for state in states) / SIZE for name in own}
        for index, own in states[0].items()
    }

    def save(step, net, optimizer):
        if step == 1:
            optimizer.synchronize(gradients=False)
            assert_close(optimizer.full_state_dict()["state"], expected)

    for found, _, _ in trained(SIZE, 2, make, save, synchronizer=mt.LocalSGD(every=2)):
        assert_close(found, sum(map(values, nets)) / SIZE)


@pytest.mark.rare
@BOTH
@pytest.mark.parametrize(
    "synchronizer",
    [mt.ASP(servers=1), "asp", "ssp", "stale", "backup", "diloco", "cocod", "easgd", "gossip"],
    ids=str,
)
def test_a_synchronizer_lowers_the_loss_and_ends_with_equal_replicas(make, synchronizer):
    def finish(step, net, optimizer):
        if step == 29:
            optimizer.synchronize()

    (first, _, net), *others = trained(SIZE, 30, make, finish, synchronizer=synchronizer)
    assert all(torch.equal(first, found) for found, _, _ in others)
    assert loss_of(net, batch(0, 99)) < 0.9 * loss_of(network(), batch(0, 99))


def train_with_checkpoints(directory, make, size, stop, schedule, dtype=torch.float64):
    """Resume, train until step `stop`, and save. Return the parameters and the state."""
    nets = [network().to(dtype) for _ in range(size)]

    def program(comm):
        net = nets[comm.rank]
        optimizer = mt.DistributedOptimizer(make(net.parameters()), net, comm, schedule=schedule)
        checkpoints = mt.Checkpoints(directory, comm=comm)
        for step in range(first := checkpoints.load(model=net, optimizer=optimizer), stop):
            optimizer.zero_grad()
            loss_of(net, batch(comm.rank, step).to(dtype)).backward()
            optimizer.step()
        if stop > first:
            checkpoints.save(stop, model=net, optimizer=optimizer)
        return values(net), optimizer.full_state_dict()["state"]

    return run(size, program)[0]


@pytest.mark.long
@pytest.mark.few(3)
@BOTH
@pytest.mark.parametrize("old, new", [("dear", "dear"), ("dear", "at_end"), ("priority", "dear")])
def test_a_checkpoint_resumes_on_another_number_of_ranks(tmp_path, make, old, new):
    train_with_checkpoints(tmp_path, make, 3, 2, old)
    found, _ = train_with_checkpoints(tmp_path, make, 2, 4, new)
    assert_close(found, one_process(make, [3, 3, 2, 2]))


@pytest.mark.long
@pytest.mark.few(4)
@BOTH
@pytest.mark.parametrize("schedule", ["dear", "at_end"])
def test_a_checkpoint_keeps_the_float32_state_of_a_16_bit_model(tmp_path, make, schedule):
    saved = train_with_checkpoints(tmp_path, make, 3, 2, schedule, torch.bfloat16)
    loaded = train_with_checkpoints(tmp_path, make, 2, 2, schedule, torch.bfloat16)
    torch.testing.assert_close(loaded, saved, rtol=0, atol=0)
    assert {value.dtype for own in saved[1].values() for value in own.values()} == {torch.float32}


def test_the_groups_of_the_page_train_the_head_with_plain_sgd():
    _, _, head = net = network()
    exec(GROUPS, names := {"mt": mt, "model": net})
    loss_of(net, batch(0, 0)).backward()
    expected = head.weight - 0.1 * head.weight.grad
    names["inner"].step()
    assert_close(head.weight, expected)
