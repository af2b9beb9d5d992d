"""What a method keeps is not lost where another one goes on: it comes to the model, or is named."""

import copy
import logging
from math import inf

import pytest
import torch
from methods import batch, loss_of, network, restore, saved, sgd, trained, values

import mpitrain as mt
from mpitrain.comm.threaded import run

TOP = mt.TopK(0.05)
RATE = 0.01
network(0)  # drawn before there are threads


# -- every gradient counts once ------------------------------------------------------------------


def pull(rank, step):
    """Return the gradient of a rank in a step, wherever the model is."""
    return torch.randn(
        24, 32, generator=torch.Generator().manual_seed(97 * step + rank), dtype=torch.float64
    )


def pulled(
    size, steps, state=None, scaled=False, closure=False, clip=None, lost=(), first=None, **options
):
    """Let all ranks pull at a matrix; return how far it is from where it was, and what is kept.

    lost: steps whose gradients overflow; the program saves right after them. first(loss, net): what
    it does with a loss before the backward that counts.
    """

    def program(comm):
        net = torch.nn.Linear(32, 24, bias=False).double()
        net.weight.data.fill_(0.0)
        scaler = torch.amp.GradScaler("cpu", 2.0**4, enabled=scaled)
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=RATE), net, comm, scaler=scaler, **options
        )
        if state is not None:
            restore(state, net, opt)
        for step in steps:

            def backward(step=step):
                opt.zero_grad()
                if first is not None:
                    first((net.weight * pull(comm.rank, step)).sum(), net)
                loss = (net.weight * pull(comm.rank, step)).sum()
                scaler.scale(loss * inf if step in lost else loss).backward()
                return loss

            if closure:
                opt.step(backward)
                continue
            backward()
            if clip is not None:
                torch.nn.utils.clip_grad_norm_(net.parameters(), clip)
            scaler.step(opt)
            scaler.update()
            if step in lost:
                saved(net, opt)
        return saved(net, opt)

    return run(size, program)[0]


def missing(state, *parts):
    """Return what is neither in the model nor kept, as a share; parts: (ranks, steps)."""
    kept = state["communication"]["plan"]["method"]["kept"]
    total = sum(
        pull(rank, step) / size for size, steps in parts for rank in range(size) for step in steps
    )
    lacks = (
        total
        + state["model"]["weight"] / RATE
        - kept.get("gradients", {}).get("weight", 0)
        + kept.get("moves", {}).get("weight", 0) / RATE
    )
    return (lacks.norm() / total.norm()).item()


LOCAL = mt.LocalSGD(every=2)


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        {"synchronizer": mt.LocalSGD(every=2, start=4)},
        {"synchronizer": mt.Gossip(start=4)},
        {"synchronizer": mt.LocalSGD(every=2, start=4), "scaled": True},
        {"synchronizer": mt.LocalSGD(every=2, start=4), "closure": True},
        {"synchronizer": mt.Stale(start=4)},
    ],
    ids=repr,
)
def test_nothing_is_lost_where_local_steps_begin(options):
    code = mt.Int4() if isinstance(options["synchronizer"], mt.Gossip) else TOP
    state = pulled(3, range(9), compressor=code, **options)
    assert missing(state, (3, range(9))) < 1e-6
    assert missing(pulled(3, range(4), compressor=code, **options), (3, range(4))) < 1e-6


@pytest.mark.long
@pytest.mark.few(5)
@pytest.mark.parametrize(
    "before", [{}, {"synchronizer": LOCAL}, {"synchronizer": mt.Stale()}], ids=repr
)
@pytest.mark.parametrize(
    "after",
    [
        {},
        {"compressor": TOP},
        {"compressor": "ef_sign"},
        {"synchronizer": LOCAL},
        {"synchronizer": LOCAL, "compressor": TOP},
    ],
    ids=repr,
)
@pytest.mark.parametrize("size", [1, 2])
def test_another_method_pays_what_is_owed(before, after, size):
    state = pulled(3, range(5), compressor=TOP, **before)
    assert missing(state, (3, range(5))) < 1e-6
    for steps in (range(0), range(5, 8)):
        found = pulled(size, steps, state, **after)
        assert missing(found, (3, range(5)), (size, steps)) < 1e-6


def test_a_save_after_an_overflow_keeps_nothing_of_it():
    state = pulled(2, range(6), scaled=True, lost=(2,), compressor=TOP)
    assert missing(state, (2, (0, 1, 3, 4, 5))) < 1e-6


def test_what_is_owed_is_clipped_with_the_gradient():
    state = pulled(2, range(10), compressor=TOP, clip=0.1, synchronizer=mt.LocalSGD(start=8))
    assert state["model"]["weight"].norm() < 10 * RATE * 0.1 * 1.001


def cleared(loss, net):
    loss.backward()
    net.zero_grad()


def asked(loss, net):
    assert torch.autograd.grad(loss, net.weight)[0].norm() < 30  # without what is owed


@pytest.mark.parametrize("first", [cleared, asked])
@pytest.mark.parametrize("after", [{}, {"synchronizer": LOCAL}], ids=repr)
def test_what_is_owed_is_paid_in_the_backward_that_counts(first, after):
    state = pulled(3, range(5), compressor=TOP)
    assert (
        missing(
            pulled(2, range(5, 8), state, first=first, **after), (3, range(5)), (2, range(5, 8))
        )
        < 1e-6
    )


def test_what_is_owed_waits_for_a_gradient():
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=0.0),
            net,
            comm,
            compressor=TOP,
            synchronizer=mt.LocalSGD(start=2),
        )
        found = []
        for step in range(5):
            opt.zero_grad()
            data = batch(comm.rank, step)
            (
                net(data) if step < 2 or step == 4 else net[2](data[:, :1].expand(8, 32))
            ).sum().backward()
            opt.step()
            kept = opt.communication_state()["plan"]["method"]["kept"]["gradients"]
            found.append(bool("0.weight" in kept and kept["0.weight"].any()))
        return found

    assert run(2, program) == [[True, True, True, True, False]] * 2


# -- what is dropped is named --------------------------------------------------------------------

MOMENTUM = "outer momentum (synchronizer='diloco' keeps it)"
RESIDUALS = "residuals (a compressor with error feedback, such as 'top_k', keeps them)"
FACTORS = "low-rank factors (compressor='power_sgd' keeps them)"
DILOCO = {"synchronizer": mt.DiLoCo(every=2)}


@pytest.mark.long
@pytest.mark.few(4)
@pytest.mark.parametrize(
    "before, after, dropped",
    [
        (DILOCO, DILOCO, []),
        (DILOCO, {}, [MOMENTUM]),
        (DILOCO, {"synchronizer": LOCAL}, [MOMENTUM]),
        (DILOCO, {"synchronizer": mt.DiLoCo(momentum=0)}, [MOMENTUM]),
        ({"compressor": mt.PowerSGD(1, warmup=2)}, {"compressor": mt.PowerSGD(2)}, []),
        ({"compressor": mt.PowerSGD(1, warmup=2)}, {"compressor": "int8"}, [FACTORS]),
        (
            {"compressor": mt.DGC(0.05, warmup=0)},
            {"compressor": TOP},
            ["momentum of gradients (compressor='dgc' keeps it)"],
        ),
        ({"compressor": TOP}, {}, []),
        ({"compressor": "int8"}, {}, []),
        ({"compressor": TOP}, {"schedule": "dear"}, [RESIDUALS]),
        ({"compressor": TOP}, {"synchronizer": mt.Backup(), "compressor": "int8"}, [RESIDUALS]),
        ({"synchronizer": LOCAL}, {}, []),
        ({}, DILOCO, []),
    ],
    ids=repr,
)
def test_a_load_names_what_it_drops_once(before, after, dropped, tmp_path, caplog):
    def program(comm, options, loads):
        net = network()
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=0.1), net, comm, **options
        )
        checkpoints = mt.Checkpoints(tmp_path, comm=comm)
        if loads:
            assert checkpoints.load(model=net, optimizer=opt) == 4
        for step in range(4):
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            opt.step()
        if not loads:
            checkpoints.save(4, model=net, optimizer=opt)

    run(2, lambda comm: program(comm, before, False))
    with caplog.at_level(logging.INFO, "mpitrain.checkpoint"):
        run(2, lambda comm: program(comm, after, True))
    told = [record.getMessage() for record in caplog.records]
    assert told == [
        "step-00000004.h5 holds state that this run does not use, so it is dropped: "
        + "; ".join(dropped)
    ] * bool(dropped)


@pytest.mark.long
@pytest.mark.parametrize("code", [TOP, "int8"])
def test_a_plain_optimizer_drops_residuals_only_if_that_is_allowed(code, tmp_path):
    def save(comm):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, compressor=code)
        loss_of(net, batch(comm.rank, 0)).backward()
        opt.step()
        mt.Checkpoints(tmp_path, comm=comm).save(1, model=net, optimizer=opt)

    def load(comm):
        net = network()
        mt.Checkpoints(tmp_path, comm=comm).load(model=net, optimizer=sgd(net.parameters()))

    run(2, save)
    if code is TOP:
        with pytest.raises(mt.errors.Mismatch, match=r"\(gradients\), which this optimizer cannot"):
            run(2, load)
        mt.allow("dropped_state")
    run(2, load)


# -- back to before local steps ------------------------------------------------------------------


@pytest.mark.few(3)
@pytest.mark.parametrize(
    "options",
    [
        {"synchronizer": mt.LocalSGD(every=2, start=3), "compressor": TOP},
        {"synchronizer": mt.DiLoCo(every=2, start=3)},
        {"synchronizer": mt.Gossip(start=3)},
        {"synchronizer": mt.CoCoD(every=2, start=3)},
        {"synchronizer": mt.EASGD(every=2, start=3)},
        {"synchronizer": mt.Stale(start=3), "compressor": TOP},
        {"synchronizer": mt.SSP(0, start=3), "compressor": "int8"},
        {"synchronizer": mt.Backup(grace=1e9, start=3), "compressor": TOP},
        {"schedule": "dear", "compressor": "int8", "bucket_bytes": 1 << 20},
    ],
    ids=repr,
)
def test_a_load_in_the_same_process_goes_back_to_the_first_steps(options):
    kept, ends = {}, {}

    def between(step, net, opt):
        mine = opt.comm.rank
        if step == 1:
            kept[mine] = copy.deepcopy(saved(net, opt))
        if step == 8:
            opt.synchronize()
            ends[mine] = [values(net)]
            restore(kept[mine], net, opt)
            for again in range(2, 9):
                opt.zero_grad()
                loss_of(net, batch(mine, again)).backward()
                opt.step()
            opt.synchronize()
            ends[mine].append(values(net))

    trained(3, 9, between=between, **options)
    for first, second in ends.values():
        assert torch.equal(first, second)
