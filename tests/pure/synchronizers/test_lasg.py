"""Lazy aggregation, against examples by hand and a parameter server in plain torch."""

import copy
from functools import partial
from math import ceil, inf, nan

import pytest
import torch
from methods import batch, loss_of, network, restore, saved, sgd, trained, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError

pytestmark = pytest.mark.long
EXACT = 1e-12
FLOAT32 = 1e-6  # top-k sends float32 values
ALWAYS = 3.0  # above the largest ratio, which is 2 for opposite gradients
network(0)  # drawn before there are threads


def adamw(params):
    return torch.optim.AdamW(params, lr=0.05)


def gradients(net, rank, step):
    return torch.autograd.grad(loss_of(net, batch(rank, step)), list(net.parameters()))


def square(tensors):
    return sum(float(tensor.square().sum()) for tensor in tensors)


def top_k(grads, residuals, share):
    for grad, residual in zip(grads, residuals, strict=True):
        if grad.dim() == 1:
            yield grad
            continue
        total = residual.add_(grad).view(-1)
        kept = total.abs().topk(ceil(share * total.numel())).indices
        sent = torch.zeros_like(total).index_copy_(0, kept, total[kept].float().double())
        total.sub_(sent)
        yield sent.view_as(grad)


def with_server(size, steps, options, optimizer=sgd, share=None):
    """Return the parameters and each rank's number of skipped uploads."""
    net = network()
    optimizer, norms, skipping = optimizer(net.parameters()), [], set()
    residuals = [[torch.zeros_like(p) for p in net.parameters()] for _ in range(size)]
    server, last, old, delay, skipped = {}, {}, {}, [0] * size, [0] * size
    for step in range(steps):
        for rank in range(size):
            new = gradients(net, rank, step)
            if step and delay[rank] < options.max_delay:
                other, scale = last[rank], square(new) + square(last[rank])
                if options.rule == "same_batch":
                    other, scale = gradients(old[rank], rank, step), sum(norms[-10:]) / 10
                change = square(a - b for a, b in zip(new, other, strict=True))
                if change < options.threshold * scale:
                    delay[rank] += 1
                    skipped[rank] += 1
                    continue
            last[rank], old[rank], delay[rank] = new, copy.deepcopy(net), 0
            server[rank] = list(top_k(new, residuals[rank], share)) if share else new
        for param, *uploads in zip(net.parameters(), *server.values(), strict=True):
            param.grad = sum(uploads) / size
        norms.append(square(param.grad for param in net.parameters()))
        optimizer.step()
        skipping.add(size - delay.count(0))
    assert {0, size} < skipping  # there are steps in which all, some and none upload
    return values(net), skipped


def assert_equals_server(found, expected, skipped, atol):
    assert all(torch.equal(mine, found[0][0]) for mine, *_ in found)
    torch.testing.assert_close(found[0][0], expected, rtol=0, atol=atol)
    assert [opt.traffic.skipped for _, opt, *_ in found] == skipped


@pytest.mark.parametrize("optimizer, share", [(adamw, None), (sgd, 0.05)])
def test_three_ranks_train_like_a_parameter_server(optimizer, share):
    options, compressor = mt.LASG(0.9, max_delay=3), share and mt.TopK(share)
    found = trained(3, 18, optimizer, synchronizer=options, compressor=compressor)
    expected, skipped = with_server(3, 18, options, optimizer, share)
    assert_equals_server(found, expected, skipped, FLOAT32 if share else EXACT)


def test_the_same_batch_rule_evaluates_the_closure_at_the_last_upload():
    options = mt.LASG(0.1, max_delay=4, rule="same_batch")

    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=options)
        for step in range(14):

            def closure(step=step):
                opt.zero_grad()
                (loss := loss_of(net, batch(comm.rank, step))).backward()
                return loss

            assert loss_of(net, batch(comm.rank, step)) == opt.step(closure)
        with pytest.raises(UsageError, match="pass a closure to step"):
            opt.step()
        return values(net), opt

    assert_equals_server(run(3, program), *with_server(3, 14, options), EXACT)


def test_both_calls_of_the_closure_draw_the_same_random_numbers():
    def program(comm):
        net, drawn, options = network(), [], mt.LASG(rule="same_batch")
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=options)
        for _ in range(2):
            opt.step(lambda: drawn.append(torch.rand(()).item()))
        return drawn

    for drawn in run(2, program, turns=True):  # the threads share one generator
        assert drawn[0] == drawn[1] != drawn[2] == drawn[3]


@pytest.mark.parametrize("compressor", [None, mt.TopK(0.05), "int8"], ids=str)
def test_threshold_zero_is_synchronous_training(compressor):
    lazy, opt, _ = trained(3, 4, synchronizer=mt.LASG(0), compressor=compressor)[0]
    usual = trained(3, 4, compressor=compressor)[0][0]
    torch.testing.assert_close(lazy, usual, rtol=0, atol=EXACT)
    assert opt.traffic.skipped == 0


def applied(grads, options, enabled=True):
    """Give rank r the gradient grads[r][step]; return the gradients that its optimizer gets.

    A rank has no batch after the end of its list, and its GradScaler overflows at None.
    """

    class Recorder(torch.optim.SGD):
        def step(self):
            (param,) = self.param_groups[0]["params"]
            seen[id(self)].append(param.grad.item())
            param.grad.fill_(nan)  # an optimizer may overwrite it

    def program(comm):
        net = torch.nn.Linear(1, 1, bias=False)
        inner, scaler = (
            Recorder(net.parameters()),
            torch.amp.GradScaler("cpu", 4.0, enabled=enabled),
        )
        opt = mt.DistributedOptimizer(inner, net, comm, synchronizer=options, scaler=scaler)
        opt.register_state(scaler)
        seen[id(inner)] = mine = []
        with opt.join():
            for grad in grads[comm.rank]:
                opt.zero_grad()
                scaler.scale(net.weight.sum() * (inf if grad is None else grad)).backward()
                scaler.step(opt)
                scaler.update()
        return mine, opt.traffic.skipped

    seen = {}
    return run(len(grads), program)


def test_a_rank_uploads_when_its_gradient_turns_or_its_delay_is_up():
    # Rank 0 uploads 2, and 8 after two skips. Rank 1 uploads 4, and -2 because the sign changes.
    found = applied([[2, 4, 6, 8, 9], [4, 6, -2, -4, -6]], mt.LASG(max_delay=2))
    assert found == [([3, 3, 0, 3, 3], 3)] * 2


def test_a_replaced_upload_leaves_no_rounding_error_and_no_nan():
    grads = [[2.0**60, -1, nan, 3], [1, 1, 1, 1]]
    (seen, _), _ = applied(grads, mt.LASG(0.5, max_delay=9), enabled=False)
    assert seen == pytest.approx([2.0**59, 0, nan, 2], rel=0, abs=0, nan_ok=True)


def test_a_rank_that_overflows_or_has_no_batch_is_left_out_of_the_mean():
    grads = [[2, 2, 2, 2, 2], [4, None, 6]]
    assert applied(grads, mt.LASG(max_delay=9))[0] == ([3, 2, 4, 2, 2], 4)


@pytest.mark.parametrize("compressor", [None, mt.TopK(0.0625)], ids=str)
def test_traffic_counts_what_the_channels_carry(compressor):
    def program(comm):
        net = torch.nn.Linear(48, 16, bias=False)
        inner = torch.optim.SGD(net.parameters())
        options = {"synchronizer": mt.LASG(max_delay=9), "compressor": compressor}
        opt, steps = mt.DistributedOptimizer(inner, net, comm, **options), []
        for sign in (1, 1, -1 if comm.rank == 1 else 1):  # all upload, none, only rank 1
            comm.sent.clear()
            before = opt.traffic.sent
            net.weight.grad = torch.full_like(net.weight, sign)
            opt.step()
            checks = "who uploads", "gradient norms"
            carried = sum(nbytes for what, nbytes in comm.sent if what not in checks)
            steps.append((opt.traffic.sent - before, carried * 2 // 3))  # a third stays here
        return steps

    upload, download = (2 * 48 * 8, 0) if compressor else (2048, 2048)
    for rank, steps in enumerate(run(3, program)):
        expected = [upload + download, 0, upload * (rank == 1) + download]
        assert steps == [(nbytes, nbytes) for nbytes in expected]


def test_a_parameter_stops_as_soon_as_it_is_frozen():
    def freeze(step, net, opt):
        if step == 1:
            net[0].requires_grad_(False)
            net.frozen = net[0].weight.clone()

    for _, opt, net in trained(2, 4, between=freeze, synchronizer=mt.LASG(ALWAYS, max_delay=9)):
        assert torch.equal(net[0].weight, net.frozen) and opt.traffic.skipped == 2


def test_a_resumed_run_continues_exactly_and_also_on_other_ranks():
    options, states = {"synchronizer": mt.LASG(ALWAYS, 2), "compressor": mt.TopK(0.05)}, []

    def save(step, net, opt):
        if step == 1:
            states.append(copy.deepcopy(saved(net, opt)))

    def roll_back(step, net, opt):
        if step == 1:
            restore(states[0], net, opt)

    whole = trained(2, 6, between=save, **options)[0][0]
    assert torch.equal(trained(2, 4, first=2, state=states[0], **options)[0][0], whole)
    assert torch.equal(trained(2, 5, first=1, between=roll_back, **options)[0][0], whole)
    wider = trained(3, 4, first=2, state=states[0], **options)
    assert all(
        torch.equal(mine, wider[0][0]) and opt.traffic.skipped == 2 for mine, opt, _ in wider
    )


@pytest.mark.rare
@pytest.mark.parametrize("name", [*mt.compressors.TABLE, "auto"])
def test_every_compressor_trains_or_is_refused(name):
    try:
        found = trained(
            3, 40, partial(torch.optim.SGD, lr=0.3), synchronizer="lasg", compressor=name
        )
    except UsageError as error:
        assert "cannot be reused" in str(error) and name not in ("top_k", "int8", "bf16")
        return
    assert all(torch.equal(mine, found[0][0]) and opt.traffic.skipped for mine, opt, _ in found)
    assert loss_of(found[0][2], batch(0, 99)) < loss_of(network(), batch(0, 99))


@pytest.mark.parametrize(
    "name, value", [("threshold", -1), ("threshold", nan), ("max_delay", 0), ("rule", "wk2")]
)
def test_an_invalid_option_is_named(name, value):
    with pytest.raises(UsageError, match=f"{name}={value!r}"):
        mt.LASG(**{name: value})
