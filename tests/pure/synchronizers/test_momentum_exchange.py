"""MajorityVote and OneBitAdam, against numbers, plain torch in one process and byte counts."""

import copy
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from methods import batch, loss_of, network, saved, trained, values

import mpitrain as mt
from mpitrain.comm import threaded
from mpitrain.comm.threaded import run
from mpitrain.compressors import native
from mpitrain.compressors.sign_bits import ScaledSigns, Votes
from mpitrain.errors import UsageError

LION, ADAMW = partial(mt.Lion, lr=2**-7), partial(torch.optim.AdamW, lr=2**-7)
SIGN_SGD = partial(mt.Signum, lr=1.0, momentum=0)
METHODS = {"vote": (LION, mt.MajorityVote()), "adam": (ADAMW, mt.OneBitAdam(start=2))}
both = pytest.mark.parametrize("optimizer, synchronizer", METHODS.values(), ids=METHODS)
network()  # drawn before there are threads


def noise(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def follow(grads, optimizer, synchronizer, first=0.0):
    """Step one parameter with grads[step, rank]; return it after each step, and the optimizers."""

    def program(comm):
        param = torch.nn.Parameter(torch.full_like(grads[0, 0], first))
        net, seen = torch.nn.ParameterList([param]), []
        opt = mt.DistributedOptimizer(optimizer([param]), net, comm, synchronizer=synchronizer)
        for grad in grads[:, comm.rank]:
            opt.zero_grad()
            (param * grad).sum().backward()
            opt.step()
            seen.append(param.detach().clone())
        return torch.stack(seen), opt

    paths, optimizers = zip(*run(grads.shape[1], program), strict=True)
    assert all(torch.equal(path, paths[0]) for path in paths)
    return paths[0], optimizers


# -- the codecs ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "codec", [Votes(5), Votes(5, flip=True), ScaledSigns(), mt.Int1()], ids=repr
)
@pytest.mark.parametrize("count", [1, 256, 777])
def test_the_kernels_give_the_same_bits_as_torch(codec, count, monkeypatch):
    rows = noise(3, count).float()
    rows[:, 3::7], rows[1, 32:96], rows[2, :256] = 0, -0.0, 0

    def coded():
        messages = torch.zeros(3, codec.length(count), dtype=torch.uint8)
        residual, decoded, total = torch.zeros(3, count), torch.ones(3, count), torch.ones(count)
        codec.encode_rows(rows, messages, residual, torch.tensor([1, 2**32 - 3, 9]))
        codec.decode_rows(messages, decoded)
        codec.sum(messages, total)
        return messages, residual, decoded, total

    found = coded()
    monkeypatch.setattr(native, "library", lambda: None)
    torch.testing.assert_close(found, coded(), rtol=0, atol=0)
    assert torch.equal(found[2].sign()[rows != 0], rows.sign()[rows != 0])


# -- majority vote -------------------------------------------------------------------------------


def test_the_vote_is_on_each_ranks_momentum():
    # The momenta are (4, -1, -1), then (1, -1, 1); the gradients' majority is -1 in both steps.
    grads = torch.tensor([[8.0, -2, -2], [-2, -1, 3]])[..., None, None].expand(2, 3, 3, 256)
    path, _ = follow(grads, partial(mt.Signum, lr=0.5, momentum=0.5), "majority_vote")
    assert [step.unique().tolist() for step in path] == [[0.5], [0]]


@pytest.mark.parametrize("size", [3, 4])
def test_the_vote_equals_plain_torch(size):
    grads = noise(6, size, 11, 100)
    path, _ = follow(grads, partial(mt.Lion, lr=0.5, weight_decay=0.25), "majority_vote", 1.0)
    momenta, before = torch.zeros_like(grads[0]), 1.0
    for grad, after in zip(grads, path, strict=True):
        majority = (0.9 * momenta + 0.1 * grad).sign().sum(0).sign()
        momenta = 0.99 * momenta + 0.01 * grad
        applied = (0.875 * before - after) / 0.5  # exact in binary
        assert torch.equal(applied[majority != 0], majority[majority != 0])
        ties, before = applied[majority == 0], after
        assert (ties.abs() == 1).all() and ties.sum().abs() <= 4 * len(ties) ** 0.5
        assert bool(len(ties)) == (size == 4)


@pytest.mark.parametrize("size", [3, 4])
def test_zeros_and_ties_do_not_move_a_parameter(size):
    grads = torch.ones(4, size, 24, 32)
    grads[:, :, 0] = 0  # an unused row
    grads[:, 1:, 1] = 0  # a row that only one rank uses
    grads[..., 2:, 5] = 0  # a dead input
    grads[:, :2, 2:, 6], grads[:, 2:, 2:, 6] = torch.tensor([[1.0], [-1]]), 0  # a tie
    path, _ = follow(grads, SIGN_SGD, "majority_vote")
    assert not path[:, 0].any() and (path[-1, 1] == -4).all()
    assert (path[0::2, 2:, 5:7].abs() == 1).all() and not path[1::2, 2:, 5:7].any()


def test_zeros_among_other_values_do_not_outvote_a_rank():
    grads = torch.zeros(8, 3, 64, 32)
    grads[..., 0], grads[:, 1] = 1, 1
    path, _ = follow(grads, SIGN_SGD, "majority_vote")
    # Two random votes overrule the third in a quarter of the steps.
    assert path[-1, :, 1:].mean() == pytest.approx(-8 * (0.75 - 0.25), abs=0.2)


# -- 1-bit Adam ----------------------------------------------------------------------------------


def one_bit(tensor):
    """Return signs times the mean magnitude of each block of 256, cut to bfloat16."""
    blocks = tensor.view(-1, 256)
    fraction, exponent = blocks.abs().mean(1, keepdim=True).frexp()
    return (blocks.sign() * torch.ldexp((fraction * 256).floor() / 256, exponent)).view_as(tensor)


def test_one_bit_adam_in_numbers():
    # The variance is frozen at 4. The updates (1.5, -0.5) and (0.5, -0.5) have the mean (1, -0.5),
    # which rank 0 sends as (0.75, -0.75). Half of that plus the error (0.25, 0.25) is the next
    # mean, (0.625, -0.125), which is sent as (0.375, -0.375).
    grads = torch.tensor([[[2.0, -2], [2, -2]], [[4, 0], [0, 0]], [[0, 0], [0, 0]]])
    adam = partial(torch.optim.Adam, lr=1.0, betas=(0.5, 0.75), eps=0)
    path, _ = follow(grads[:, :, None].repeat(1, 1, 128, 1), adam, mt.OneBitAdam(start=1))
    assert path.unique(dim=1)[:, 0].tolist() == [[-1, 1], [-1.75, 1.75], [-2.125, 2.125]]


@pytest.mark.parametrize(
    "size, kind, options",
    [(3, torch.optim.AdamW, {}), (4, torch.optim.Adam, {"maximize": True, "amsgrad": True})],
)
def test_one_bit_adam_equals_plain_torch(size, kind, options):
    grads, start = noise(10, size, size, 512), 4  # rank r owns row r
    optimizer = partial(kind, lr=0.1, weight_decay=0.2, **options)
    path, optimizers = follow(grads, optimizer, mt.OneBitAdam(start), 1.0)
    param = torch.ones_like(grads[0, 0])
    dense = optimizer([param])
    for step in range(start):
        param.grad = grads[step].mean(0)
        dense.step()
        torch.testing.assert_close(path[step], param, rtol=0, atol=1e-13)
    state = dense.state[param]
    variance = state.get("max_exp_avg_sq", state["exp_avg_sq"])
    root = (variance / (1 - 0.999**start)).sqrt() + 1e-8
    update = state["exp_avg"] / (1 - 0.9**start) / root
    worker_errors, server_error = torch.zeros_like(grads[0]), 0
    for step in range(start, len(grads)):
        grad = 0.2 * param - grads[step] if options else grads[step]
        exact = (0.9 * update + 0.1 * grad / root).clamp(-3 * size**0.5, 3 * size**0.5)
        exact += worker_errors
        sent = torch.where(torch.eye(size).bool()[..., None], exact, one_bit(exact))
        mean = (sent.mean(0) + server_error).clamp(-3, 3)
        update = one_bit(mean)
        worker_errors, server_error = exact - sent, mean - update
        param = (param if options else 0.98 * param) - 0.1 * update
        torch.testing.assert_close(path[step], param, rtol=0, atol=1e-12)
    (found,) = optimizers[0].state.values()
    assert found["step"] == start  # plain Adam can go on with this state
    torch.testing.assert_close(found["exp_avg_sq"], state["exp_avg_sq"])
    torch.testing.assert_close(found["exp_avg"], update * root * (1 - 0.9**start))


def test_a_zero_variance_causes_no_large_step():
    grads = noise(40, 3, 24, 32).float()
    grads[:, :, 0] = 0  # a row that is never used
    grads[:5, :, 1], grads[5:, :, 1] = 0, 1  # one that is first used after the warm-up
    grads[..., 2:, 5] = 0  # a dead input
    path, _ = follow(grads, partial(torch.optim.Adam, lr=1.0), mt.OneBitAdam(start=5))
    assert path.diff(dim=0).abs().max() <= 3 + 1e-4 and not path[:, 0].any()
    assert (path[-1, 1] < -20).all()
    assert path[:, 2:, 5].abs().max() < 6  # its errors cancel


@pytest.mark.long
@pytest.mark.filterwarnings("error:.*grows without end")
def test_the_error_of_the_mean_is_not_taken_for_a_growing_residual():
    def program(comm):
        net = network().float()
        inner = torch.optim.Adam(net.parameters(), 3e-3)
        opt = mt.DistributedOptimizer(inner, net, comm, synchronizer=mt.OneBitAdam(start=8))
        opt.register_state()
        with opt.join():  # rank 0 then has no other input than that error
            for step in range(34 if comm.rank else 10):
                opt.zero_grad()
                loss_of(net, batch(comm.rank, step).float()).backward()
                opt.step()
        return opt.traffic.residual

    assert all(residual > 0 for residual in run(3, program))


# -- both ----------------------------------------------------------------------------------------


@both
@pytest.mark.parametrize("size", [3, pytest.param(16, marks=pytest.mark.long)])
def test_both_directions_take_one_bit_per_value(optimizer, synchronizer, size, monkeypatch):
    calls, start = [], threaded.Channel._start

    def counted(self, collective, flat, *args, **kwargs):
        calls.append((collective.split()[0], flat.nbytes))
        return start(self, collective, flat, *args, **kwargs)

    monkeypatch.setattr(threaded.Channel, "_start", counted)
    grads, warm_up = noise(4, size, 8 * size, 256).float(), getattr(synchronizer, "start", 0)
    before, after = (follow(grads[:n], optimizer, synchronizer)[1][0].traffic for n in (3, 4))
    dense, compressed_steps = grads[0, 0].nbytes, 3 + 4 - 2 * warm_up
    up, down = ([n for name, n in calls if name == c] for c in ("all_to_all", "all_gather"))
    assert up == down == [up[0]] * size * compressed_steps and dense / 32 < up[0] < dense / 28
    expected = 2 * (size - 1) / size * (up[0] + 16)  # with 4 counts of who has trained what
    assert after.sent - before.sent == pytest.approx(expected, abs=1)


@both
def test_one_rank_and_small_tensors_equal_the_plain_optimizer(optimizer, synchronizer):
    for size, rows, tolerance in (1, 64, 0), (3, 2, 1e-14):
        grads = noise(5, size, rows, 100)
        param = torch.zeros_like(grads[0, 0])
        plain = optimizer([param])
        for grad in grads:
            param.grad = grad.mean(0)
            plain.step()
        path, _ = follow(grads, optimizer, synchronizer)
        torch.testing.assert_close(path[-1], param, rtol=0, atol=tolerance)


@pytest.mark.long
@both
def test_a_checkpoint_resumes_exactly_and_on_other_ranks(optimizer, synchronizer):
    kept, options = {}, {"optimizer": optimizer, "synchronizer": synchronizer}

    def keep(step, net, opt):
        if step == 4:
            own = opt.state[net[0].weight]["exp_avg"].clone(), opt.communication_state()["plan"]
            kept[opt.comm.rank] = copy.deepcopy(own), copy.deepcopy(saved(net, opt))

    whole = trained(3, 8, between=keep, **options)
    (momenta, extras), state = zip(*(kept[r][0] for r in range(3)), strict=True), kept[1][1]
    assert torch.equal(whole[0][0], trained(3, 3, first=5, state=state, **options)[0][0])
    torch.testing.assert_close(state["optimizer"]["state"][0]["exp_avg"], sum(momenta) / 3)
    (_, opt, _), _ = trained(2, 0, state=state, **options)
    residuals = opt.communication_state()["plan"]["method"]["kept"]["codec residuals"]
    if optimizer is ADAMW:
        mean = sum(extra["method"]["kept"]["codec residuals"]["0.weight"] for extra in extras) / 3
        assert mean.any() and torch.allclose(residuals["0.weight"], mean)

    def load_into_dense(comm):
        opt = mt.DistributedOptimizer(optimizer((net := network()).parameters()), net, comm)
        return opt.load_communication_state(state["communication"])

    dropped = run(2, load_into_dense)[0]
    assert ["one_bit_adam" in line for line in dropped] == [True] * (optimizer is ADAMW)


@both
@pytest.mark.long
def test_an_overflow_is_left_out_and_the_loss_scale_changes_nothing(optimizer, synchronizer):
    def program(comm, scale):
        net, scaler, path = network().float(), torch.amp.GradScaler("cpu", scale), []
        inner = optimizer(net.parameters())
        opt = mt.DistributedOptimizer(inner, net, comm, synchronizer=synchronizer, scaler=scaler)
        for step in range(6):
            opt.zero_grad()
            overflows = (step, comm.rank) == (3, 1) or step == 4
            loss = loss_of(net, batch(comm.rank, step).float()) * (torch.inf if overflows else 1)
            scaler.scale(loss).backward()
            scaler.unscale_(opt)
            torch.nn.utils.clip_grad_norm_(net.parameters(), 0.1)
            scaler.step(opt)
            scaler.update()
            path.append(values(net))
        return torch.stack(path)

    first, *others = run(3, partial(program, scale=4.0)) + run(3, partial(program, scale=1024.0))
    assert first.isfinite().all() and all(torch.equal(first, other) for other in others)
    assert first.diff(dim=0).any(1).tolist() == [True, True, True, False, True]


@both
@pytest.mark.parametrize("first", [0, 1, 2])  # steps before the join; Adam's warm-up takes 2
@pytest.mark.long
def test_ranks_without_batches_do_not_weaken_the_update(optimizer, synchronizer, first):
    def program(comm):
        net = torch.nn.ParameterList([torch.zeros(3, 256), torch.zeros(3)])
        inner = optimizer(net.parameters(), weight_decay=0)
        opt = mt.DistributedOptimizer(inner, net, comm, synchronizer=synchronizer)
        opt.register_state()
        alone = (22 - first) * (comm.rank == 1)
        for steps, context in (first, nullcontext), (alone, opt.join), (2, nullcontext):
            with context():
                for _ in range(steps):
                    opt.zero_grad()
                    sum(param.sum() for param in net).backward()
                    opt.step()
        assert opt.traffic.sent < 6 * 4096  # one dense step sends 4096 bytes
        return values(net), opt.state[net[0]]["exp_avg"].mean().item()

    found, momenta = zip(*run(3, program), strict=True)
    assert all(torch.equal(each, found[0]) for each in found)
    torch.testing.assert_close(found[0], torch.full((771,), -24 * 2**-7), rtol=0.01, atol=0)
    assert (momenta[1] > momenta[0]) == (optimizer is LION)  # whose momentum stays each rank's own


@both
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32], ids=str)
@pytest.mark.long
def test_unused_frozen_and_unfrozen_parameters(optimizer, synchronizer, dtype):
    def program(comm):
        net = torch.nn.ParameterList([torch.ones(8, 32, dtype=dtype) for _ in range(5)])
        used, on_one_rank, dropped, frozen, late = net
        frozen.requires_grad_(False), late.requires_grad_(False)
        inner, sent = optimizer(net.parameters(), weight_decay=0.5), []
        opt = mt.DistributedOptimizer(inner, net, comm, synchronizer=synchronizer)
        for step in range(8):
            late.requires_grad_(step >= 4)
            opt.zero_grad()
            terms = [used, frozen, late] + [on_one_rank] * (comm.rank == 2) + [dropped] * (step < 4)
            sum(terms).sum().backward()
            opt.step()
            sent.append(opt.traffic.sent)
            if step == 3:
                before = dropped.clone()
        assert torch.equal(dropped, before) and (frozen == 1).all() and frozen.grad is None
        assert (used < late).all() and (late < 1).all() and (on_one_rank < late).all()
        if optimizer is ADAMW:  # `late` has a dense warm-up of its own
            assert sent[5] - sent[4] > 1024 > sent[7] - sent[6]
        return values(net)

    found = run(3, program)
    assert all(torch.equal(each, found[0]) for each in found)


@both
@pytest.mark.long
def test_loading_a_plain_state_dict_takes_effect(optimizer, synchronizer):
    def reload(step, net, opt, fresh):
        if step == 3:
            state = copy.deepcopy(saved(net, opt))
            del state["optimizer"]["mpitrain"]
            opt.step()  # it must leave nothing behind
            for moments in state["optimizer"]["state"].values():
                moments.get("exp_avg_sq", moments["exp_avg"]).mul_(4)
            if fresh:
                opt.synchronize()
            opt.load_state_dict(state["optimizer"])

    options = {"optimizer": optimizer, "synchronizer": synchronizer}
    found = [trained(2, 6, between=partial(reload, fresh=f), **options)[0][0] for f in (0, 1)]
    assert torch.equal(*found)


@pytest.mark.parametrize(
    "optimizer, options, remedy",
    [
        (ADAMW, {"synchronizer": "majority_vote"}, "AdamW .* wrap mt.Lion or mt.Signum"),
        (LION, {"synchronizer": "one_bit_adam"}, "Lion: wrap torch.optim.Adam"),
        (LION, {"synchronizer": "majority_vote", "compressor": "sign"}, "leave out compressor"),
        (ADAMW, {"synchronizer": "one_bit_adam", "compressor": "int8"}, "leave out compressor"),
    ],
)
def test_another_optimizer_or_a_compressor_is_refused(optimizer, options, remedy):
    with pytest.raises(UsageError, match=remedy):
        trained(1, 0, optimizer, **options)


def test_one_bit_adam_needs_a_warm_up():
    with pytest.raises(UsageError, match=r"OneBitAdam\(start=0\): .* at least 1"):
        mt.OneBitAdam(start=0)
