"""What programs use on a GPU beside plain steps; the oracle is torch alone, in one process."""

import pytest
import torch
from device_training import BATCH, alone, batch, model

import mpitrain

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.parametrize(
        "device", ["through_host_memory", "by_gates", "by_nccl"], indirect=True
    ),
    pytest.mark.one_transport("through_host_memory"),
]
SCHEDULES = pytest.mark.parametrize("schedule", ["wait_free", "priority", "dear"])


def wrapped(device, make, schedule):
    net = model(device)
    return net, mpitrain.DistributedOptimizer(
        make(net.parameters()), net, schedule=schedule, bucket_bytes=800
    )


def losses(comm, device, net, steps, start=0):
    """Yield this rank's loss of each step."""
    for step in range(start, steps):
        x, y = map(device.on, batch(step, comm.rank))
        yield torch.nn.functional.mse_loss(net(x), y)


def assert_like(device, net, expected, rtol=2e-4, atol=2e-6):
    for mine, other in zip(net.parameters(), expected, strict=True):
        torch.testing.assert_close(device.read(mine.detach()), other, rtol=rtol, atol=atol)


@SCHEDULES
def test_a_fused_optimizer_steps_as_one_process(comm, device, schedule):
    net, optimizer = wrapped(
        device, lambda params: torch.optim.AdamW(params, lr=0.01, fused=True), schedule
    )
    for loss in losses(comm, device, net, 4):
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    optimizer.synchronize()
    assert_like(device, net, alone(comm.size, "adamw", 4))


@SCHEDULES
def test_a_scaled_step_that_overflows_on_one_rank_is_left_out_on_all(comm, device, schedule):
    net, optimizer = wrapped(
        device, lambda params: torch.optim.SGD(params, lr=0.1, momentum=0.9), schedule
    )
    scaler = torch.amp.GradScaler("cuda", init_scale=2.0**10)
    for step, loss in enumerate(losses(comm, device, net, 4)):
        for last in (False, True):  # once with an overflow, then as it should be
            optimizer.zero_grad()
            bad = float("inf") if not last and comm.rank == step % comm.size else 1.0
            scaler.scale(loss * bad).backward(retain_graph=not last)
            scaler.step(optimizer)
            scaler.update()
    assert scaler.get_scale() == 2.0 ** (10 - 4)
    optimizer.synchronize()
    assert_like(device, net, alone(comm.size, "sgd", 4))


@SCHEDULES
def test_autocast_trains_as_one_process_that_sums_over_the_parts(comm, device, schedule):
    def loss_of(net, step, rank):
        x, y = map(device.on, batch(step, rank))
        with torch.autocast("cuda", dtype=torch.bfloat16):
            return torch.nn.functional.mse_loss(net(x), y)

    def make(params):
        return torch.optim.SGD(params, lr=0.1, momentum=0.9)

    net, optimizer = wrapped(device, make, schedule)
    oracle = model(device)
    plain = make(oracle.parameters())
    for step in range(4):
        optimizer.zero_grad()
        loss_of(net, step, comm.rank).backward()
        optimizer.step()
        plain.zero_grad()
        for rank in range(comm.size):
            (loss_of(oracle, step, rank) / comm.size).backward()
        plain.step()
    optimizer.synchronize()
    assert_like(device, net, [device.read(param.detach()) for param in oracle.parameters()])


@SCHEDULES
def test_a_run_continues_on_the_device_from_its_checkpoint(comm, device, schedule, tmp_path):
    path = comm.broadcast_object(str(tmp_path))

    def run(steps, start, save):
        net, optimizer = wrapped(
            device, lambda params: torch.optim.AdamW(params, lr=0.01), schedule
        )
        checkpoints = mpitrain.Checkpoints(path)
        assert checkpoints.load(model=net, optimizer=optimizer) == start
        for loss in losses(comm, device, net, steps, start):
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        if save:
            checkpoints.save(steps, model=net, optimizer=optimizer)
        optimizer.synchronize()
        return net

    run(2, 0, save=True)
    assert_like(device, run(5, 2, save=False), alone(comm.size, "adamw", 5))


def test_rows_of_an_embedding_travel_from_the_device(comm, device):
    def build(on=lambda values: values):
        made = torch.nn.Embedding(50, 4, sparse=True)
        values = torch.randn(50, 4, generator=torch.Generator().manual_seed(5))
        made.weight = torch.nn.Parameter(on(values))
        return made

    def indices(rank):
        return torch.randint(50, (BATCH,), generator=torch.Generator().manual_seed(rank))

    net, oracle = build(device.on), build()
    optimizer = mpitrain.DistributedOptimizer(torch.optim.SGD(net.parameters(), lr=0.1), net)
    plain = torch.optim.SGD(oracle.parameters(), lr=0.1)
    for _ in range(3):
        optimizer.zero_grad()
        net(device.on(indices(comm.rank))).square().mean().backward()
        optimizer.step()
        plain.zero_grad()
        oracle(torch.cat([indices(rank) for rank in range(comm.size)])).square().mean().backward()
        plain.step()
    assert_like(device, net, [oracle.weight.detach()])


def test_a_shared_run_continues_in_a_later_job_as_one_process(comm, device, shared_path):
    for last_round in 1, None:
        net, run = model(device), mpitrain.SharedRun(shared_path, samples=4 * comm.size)
        optimizer = mpitrain.DistributedOptimizer(
            torch.optim.AdamW(net.parameters(), lr=0.01),
            net,
            synchronizer=mpitrain.LocalSGD(every=2, between=run),
        )
        sampler = mpitrain.Sampler(100, 1, shuffle=False)
        for (index,) in run.batches(sampler, sampler):
            optimizer.zero_grad()
            next(losses(comm, device, net, 4, start=index // comm.size)).backward()
            optimizer.step()
            if run.round == last_round:
                break
    assert_like(device, net, alone(comm.size, "adamw", 4))
