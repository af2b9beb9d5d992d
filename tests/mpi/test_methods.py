"""Methods between real ranks: the same as with all ranks in one process, and out of step."""

import time

import pytest

torch = pytest.importorskip("torch")

import mpitrain as mt  # noqa: E402
from mpitrain.comm import threaded  # noqa: E402
from mpitrain.optim.optimizer import DistributedOptimizer  # noqa: E402

pytestmark = pytest.mark.mpi(min_size=2)
METHODS = {
    "bf16": {"compressor": "bf16"},
    "int8": {"compressor": "int8"},
    "top_k": {"compressor": mt.TopK(0.05)},
    "power_sgd": {"compressor": mt.PowerSGD(1, warmup=2)},
    "local_sgd": {"synchronizer": mt.LocalSGD(every=4, start=2)},
    "local int8": {"synchronizer": mt.LocalSGD(every=4), "compressor": "int8"},
    "streaming": {"synchronizer": mt.DiLoCo(every=4, fragments=2, delay=1)},
    "cocod": {"synchronizer": mt.CoCoD(every=3), "compressor": "int8"},
    "stale": {"synchronizer": mt.Stale(), "compressor": "int8"},
}


SHORT = {
    "lasg": {"synchronizer": mt.LASG(0.8, max_delay=3)},
    "sasg": {"synchronizer": mt.LASG(0.8, max_delay=3), "compressor": mt.TopK(0.05)},
    "gtop_k": {"compressor": mt.GTopK(0.05)},
    "scale_com": {"compressor": mt.ScaleCom(0.05)},
    "threshold": {"compressor": mt.Threshold(0.01)},
}


class Net(torch.nn.Module):
    """Layers side by side, whose gradients become ready in the order of `turns`."""

    def __init__(self, turns=range(4)):
        super().__init__()
        self.layers = torch.nn.ModuleList(torch.nn.Linear(32, 24) for _ in range(4))
        self.turns = turns
        draw = torch.Generator().manual_seed(0)
        for param in self.parameters():
            param.data.uniform_(-0.2, 0.2, generator=draw)
        self.double()

    def forward(self, x):
        total = 0
        for turn in self.turns:
            total = total + self.layers[turn](x).tanh()
        return total.square().mean()


def trained(comm, steps, first=0, net=None, opt=None, late=0.0, **options):
    """Train for some steps; return (model, optimizer)."""
    net = net or Net()
    opt = opt or DistributedOptimizer(
        torch.optim.SGD(net.parameters(), lr=0.3, momentum=0.5),
        net,
        comm,
        bucket_bytes=4096,
        **options,
    )
    for step in range(first, first + steps):
        draw = torch.Generator().manual_seed(97 * step + comm.rank)
        opt.zero_grad()
        net(torch.randn(8, 32, generator=draw, dtype=torch.float64)).backward()
        time.sleep(late)
        opt.step()
    return net, opt


def values(net):
    return torch.cat([param.detach().reshape(-1) for param in net.parameters()]).clone()


@pytest.mark.long
@pytest.mark.few(4)
@pytest.mark.parametrize(
    "name, schedule",
    [
        *((name, schedule) for name in METHODS for schedule in ("at_end", "wait_free")),
        *((name, "priority") for name in ("bf16", "int8", "top_k")),
        ("int8", "dear"),
        *((name, "wait_free") for name in SHORT),
    ],
)
def test_real_ranks_train_as_those_of_one_process(comm, name, schedule):
    options = {**(METHODS | SHORT)[name], "schedule": schedule}
    net, opt = trained(comm, 9, **options)
    opt.synchronize()
    mine = values(net)
    others = comm.all_gather(mine)
    assert all(torch.equal(other, mine) for other in others)
    if comm.rank == 0:

        def program(other):
            net, opt = trained(other, 9, **options)
            opt.synchronize()
            return values(net)

        torch.testing.assert_close(mine, threaded.run(comm.size, program)[0], rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    "kind, synchronizer", [(mt.Lion, "majority_vote"), (torch.optim.Adam, mt.OneBitAdam(start=2))]
)
def test_real_ranks_exchange_momenta_as_those_of_one_process(comm, kind, synchronizer):
    def program(ranks):
        net = Net()
        inner = kind(net.parameters(), lr=0.01)
        opt = DistributedOptimizer(inner, net, ranks, synchronizer=synchronizer)
        trained(ranks, 5, net=net, opt=opt)
        opt.close()
        return values(net)

    mine = program(comm)
    assert all(torch.equal(other, mine) for other in comm.all_gather(mine))
    if comm.rank == 0:
        torch.testing.assert_close(mine, threaded.run(comm.size, program)[0], rtol=0, atol=1e-12)


@pytest.mark.parametrize("name", ["int8", "top_k"])
def test_ranks_agree_whose_buckets_get_full_in_another_order_and_time(comm, name):
    turns = [(0, 1, 2, 3), (3, 1, 0, 2), (2, 3, 1, 0)][comm.rank % 3]
    net, _ = trained(
        comm, 6, net=Net(turns), late=0.01 * (comm.rank == 1), schedule="wait_free", **METHODS[name]
    )
    usual, _ = trained(comm, 6, schedule="wait_free", **METHODS[name])
    torch.testing.assert_close(values(net), values(usual), rtol=0, atol=1e-12)


@pytest.mark.long
@pytest.mark.few(7)
@pytest.mark.parametrize("name", METHODS)
def test_a_checkpoint_holds_what_a_method_keeps(comm, name, tmp_path):
    folder = comm.broadcast_object(str(tmp_path))
    options = {**METHODS[name], "schedule": "wait_free"}
    net, opt = trained(comm, 6, **options)
    mt.Checkpoints(folder, comm=comm).save(6, model=net, optimizer=opt)
    trained(comm, 5, 6, net, opt)
    again = Net()
    other = DistributedOptimizer(
        torch.optim.SGD(again.parameters(), lr=0.3, momentum=0.5),
        again,
        comm,
        bucket_bytes=4096,
        **options,
    )
    assert mt.Checkpoints(folder, comm=comm).load(model=again, optimizer=other) == 6
    trained(comm, 5, 6, again, other)
    assert torch.equal(values(net), values(again))


def test_a_scaler_must_be_known_to_what_keeps_a_residual(comm):
    def run(**options):
        scaler = torch.amp.GradScaler("cpu", 2.0**10, growth_interval=3)
        given = dict.fromkeys(options.pop("given", ()), scaler)
        net = Net()
        opt = DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=0.3), net, comm, **options, **given
        )
        for step in range(8):
            draw = torch.Generator().manual_seed(97 * step + comm.rank)
            x = torch.randn(8, 32, generator=draw, dtype=torch.float64)
            opt.zero_grad()
            loss = net(x) * (float("inf") if step == 4 and comm.rank == 1 else 1)
            scaler.scale(loss).backward()
            scaler.step(opt)
            scaler.update()
        return values(net), scaler.get_scale()

    with pytest.raises(mt.errors.UsageError, match=r"scaler=scaler"):
        run(compressor=mt.TopK(0.05))
    scaled, scale = run(compressor=mt.TopK(0.05), given=["scaler"])
    assert scale == 2.0**11  # grown twice, halved once
    assert torch.isfinite(scaled).all() and len(set(comm.all_gather_object(scale))) == 1


def test_ranks_without_a_batch_take_part_in_rounds(comm):
    def program(comm):
        net = Net()
        opt = DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=0.3), net, comm, synchronizer=mt.DiLoCo(every=3)
        )
        with opt.join():
            for step in range(2 + 4 * comm.rank):
                draw = torch.Generator().manual_seed(97 * step + comm.rank)
                opt.zero_grad()
                net(torch.randn(8, 32, generator=draw, dtype=torch.float64)).backward()
                opt.step()
        assert opt.steps == 4 * comm.size - 2
        return values(net)

    mine = program(comm)
    assert all(torch.equal(other, mine) for other in comm.all_gather(mine))
    if comm.rank == 0:
        torch.testing.assert_close(mine, threaded.run(comm.size, program)[0], rtol=0, atol=1e-12)


@pytest.mark.long
@pytest.mark.few(2)
@pytest.mark.parametrize(
    "synchronizer",
    [mt.SSP(), mt.Gossip(waits=False), mt.Backup(), mt.ASP(), mt.ASP(servers=1)],
    ids=repr,
)
def test_ranks_that_run_ahead_end_with_one_model(comm, synchronizer):
    net = Net()
    opt = DistributedOptimizer(
        torch.optim.SGD(net.parameters(), lr=0.3), net, comm, synchronizer=synchronizer
    )
    for step in range(70):
        time.sleep(0.02 * (step % (5 * comm.size) == 5 * comm.rank))
        draw = torch.Generator().manual_seed(97 * step + comm.rank)
        opt.zero_grad()
        net(torch.randn(8, 32, generator=draw, dtype=torch.float64)).backward()
        opt.step()
    opt.synchronize()
    mine = values(net)
    assert all(torch.equal(other, mine) for other in comm.all_gather(mine))
    assert net(torch.ones(1, 32, dtype=torch.float64)) < Net()(torch.ones(1, 32).double())
