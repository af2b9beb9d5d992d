"""Training with each compressor, all ranks as threads, against twins in plain torch."""

import warnings
from types import SimpleNamespace

import pytest
import torch
from methods import batch, loss_of, network, saved, sgd, trained, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.compressors import RankContext, ResidualBuffer
from mpitrain.compressors.error_feedback import ErrorFeedback, Spans
from mpitrain.errors import UsageError
from tests.pure.optim.test_methods import CODES, EXACT, averaged, ended

network(0)  # drawn before there are threads


def largest(have, share):
    """Return `have` with all but its largest numbers 0."""
    count = -int(-share * have.numel() // 1)
    limit = have.abs().flatten().sort(descending=True).values[count - 1]
    return torch.where(have.abs() >= limit, have, 0)


def owing(send):
    """Return a code with a residual for every parameter and rank; send(list of what each has)."""
    owed, steps = {}, {}

    def code(param, grads):
        have = [grad + owed.get((param, rank), 0) for rank, grad in enumerate(grads)]
        sent = send(have, steps.setdefault(param, 0))
        steps[param] += 1
        owed.update(
            {
                (param, rank): all_of - some
                for rank, (all_of, some) in enumerate(zip(have, sent, strict=True))
            }
        )
        return sum(sent) / len(grads)

    return code


def each(function):
    """Return a `send` in which each rank chooses by itself."""
    return lambda have, step: [function(one) for one in have]


def of_one_rank(have, step):
    """Send what is where one rank has its largest."""
    places = largest(have[step % len(have)], 0.05) != 0
    return [torch.where(places, one, 0) for one in have]


def in_pairs(have, step):
    """Add up pairs, then pairs of pairs; each time only the largest sums go on."""
    sent = [largest(one, 0.05) for one in have]
    size, core = len(have), 1 << len(have).bit_length() - 1
    groups = [{rank, rank + core} & set(range(size)) for rank in range(core)]
    while True:
        for group in groups:
            kept = largest(sum(sent[rank] for rank in group), 0.05) != 0
            for rank in group:
                sent[rank] = torch.where(kept, sent[rank], 0)
        if len(groups) == 1:
            return sent
        groups = [one | other for one, other in zip(groups[::2], groups[1::2], strict=True)]


def by_blocks(function):
    """Return what replaces each block of 256 numbers by function(blocks), (blocks, 256)."""
    return each(lambda one: function(one.reshape(-1, 256)).view_as(one))


def two_means(blocks):
    above, below = blocks.clamp(min=0), blocks.clamp(max=0)
    return torch.where(
        blocks < 0,
        below.sum(1, True) / (blocks < 0).sum(1, True),
        above.sum(1, True) / (blocks > 0).sum(1, True),
    )


@pytest.mark.long
@pytest.mark.few(4)
@pytest.mark.parametrize("size", [2, 3, 5])
@pytest.mark.parametrize(
    "code, twin, error",
    [
        (mt.Threshold(0.02), owing(each(lambda one: torch.where(one.abs() > 0.02, one, 0))), 1e-6),
        (mt.ScaleCom(0.05), owing(of_one_rank), 1e-9),
        (mt.GTopK(0.05), owing(in_pairs), 1e-6),
        (mt.Sign(), lambda param, grads: sum(grad.sign() for grad in grads).sign(), 1e-9),
        (
            mt.EFSign(),
            owing(by_blocks(lambda blocks: blocks.abs().mean(1, True) * blocks.sign())),
            0.02,
        ),
        (mt.OneBit(), owing(by_blocks(two_means)), 0.02),
    ],
    ids=lambda value: type(value).__name__ if hasattr(value, "talk") else "",
)
def test_training_is_that_of_the_twin(size, code, twin, error):
    mine, other = ended(size, 8, compressor=code), averaged(8, size, twin)
    assert (mine - other).norm() <= error * (other - values(network())).norm()


@pytest.mark.parametrize("share", [1.0, 0.05])
def test_momentum_is_added_before_the_selection_and_ends_where_it_was_sent(share):
    kept = {}

    def twin(param, grads):
        total = 0
        for rank, grad in enumerate(grads):
            momentum, waiting = kept.get((param, rank), (0, 0))
            momentum = 0.5 * momentum + grad
            waiting = waiting + momentum
            sent = largest(waiting, share) if param.dim() > 1 else waiting
            if param.dim() > 1 and share < 1:
                momentum = torch.where(sent != 0, 0, momentum)
            kept[param, rank] = momentum, waiting - sent
            total = total + sent
        return total / len(grads)

    def plain(params):
        return torch.optim.SGD(params, lr=0.3)

    mine = ended(3, 8, optimizer=plain, compressor=mt.DGC(share, momentum=0.5, warmup=0))
    torch.testing.assert_close(mine, averaged(8, 3, twin, plain, least=0), rtol=0, atol=1e-6)
    if share == 1:
        torch.testing.assert_close(mine, averaged(8, 3), rtol=0, atol=EXACT)


@pytest.mark.long
@pytest.mark.few(5)
@pytest.mark.parametrize("name", sorted(CODES.keys() - {"fp16"}))  # whose range is short
def test_the_scale_of_the_losses_changes_nothing(name):
    def program(comm, scales):
        net = network()
        scaler = torch.amp.GradScaler("cpu", 2.0**10, growth_interval=3, enabled=scales)
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, compressor=CODES[name], scaler=scaler
        )
        for step in range(8):  # it grows twice, by powers of two: no bit is lost
            opt.zero_grad()
            scaler.scale(loss_of(net, batch(comm.rank, step))).backward()
            scaler.step(opt)
            scaler.update()
        return values(net)

    scaled, plain = (run(2, lambda comm, s=s: program(comm, s))[0] for s in (True, False))
    assert torch.equal(scaled, plain)


def test_an_overflow_is_forgotten_where_the_model_sets_gradients_to_zeros():
    def program(comm):
        net = network().float()
        scaler = torch.amp.GradScaler("cpu", 2.0**127)
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, compressor=mt.TopK(0.1), scaler=scaler
        )
        for step in range(12):
            scaler.scale(64 * loss_of(net, batch(comm.rank, step).float())).backward()
            scaler.step(opt)
            scaler.update()
            net.zero_grad(set_to_none=False)
        return opt.steps

    assert min(run(2, program)) > 2


@pytest.mark.parametrize("code", [mt.DGC(warmup=0), "sign"], ids=str)
def test_what_takes_the_gradients_of_a_step_at_once_names_no_sync(code):
    def program(comm):
        net = network()
        plain = torch.optim.SGD(net.parameters(), lr=0.01)
        opt = mt.DistributedOptimizer(plain, net, comm, compressor=code)
        for _ in range(2):
            opt.zero_grad()
            with opt.no_sync():
                loss_of(net, batch(comm.rank, 0)).backward()
            loss_of(net, batch(comm.rank, 1)).backward()
            opt.step()
        opt.zero_grad()
        loss_of(net, batch(comm.rank, 2)).backward()
        with pytest.raises(UsageError, match=r"with optimizer.no_sync\(\)"):
            loss_of(net, batch(comm.rank, 3)).backward()

    run(2, program)


def test_momentum_that_would_count_twice_is_refused():
    with pytest.raises(UsageError, match=r"momentum=0$"):
        mt.DistributedOptimizer(sgd(network().parameters()), network(), compressor="dgc")


@pytest.mark.parametrize("beta, momentum, twice", [(0.9, 0.9, 1), (0.0, 0.9, 0), (0.9, 0, 0)])
def test_adam_and_dgc_with_momentum_in_both_are_refused_unless_allowed(beta, momentum, twice):
    def program(comm):
        net = network()
        adam = torch.optim.AdamW(net.parameters(), betas=(beta, 0.99))
        opt = mt.DistributedOptimizer(adam, net, comm, compressor={"*": mt.DGC(momentum=momentum)})
        loss_of(net, batch(comm.rank, 0)).backward()
        opt.step()
        return opt.steps

    if twice:
        with pytest.raises(UsageError, match="counts twice"):
            run(3, program)
        mt.allow("double_momentum")
    assert run(3, program) == [1, 1, 1]


def test_sparse_gradients_of_embeddings_stay_as_they_are():
    def program(comm, **options):
        net = torch.nn.Sequential(torch.nn.Embedding(100, 32, sparse=True), torch.nn.Linear(32, 20))
        with torch.no_grad():
            for number, param in enumerate(net.parameters()):
                param.copy_(torch.arange(number, number + param.numel()).view_as(param).sin())
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=1e-3), net, comm, **options
        )
        for step in range(4):
            opt.zero_grad()
            net(torch.tensor([step, 10 + comm.rank])).square().sum().backward()
            assert net[0].weight.grad.is_sparse
            opt.step()
        return net[0].weight.detach()

    coded = run(2, lambda comm: program(comm, compressor={"0.*": "top_k", "*": "int8"}))
    dense = run(2, program)
    assert torch.equal(coded[0], coded[1])
    torch.testing.assert_close(coded[0], dense[0], rtol=0, atol=1e-4)
    assert torch.equal(coded[0][12:], torch.arange(12 * 32.0, 100 * 32).view(-1, 32).sin())


@pytest.mark.few(3)
@pytest.mark.parametrize(
    "code, grows",
    [
        (mt.QSGD(2, feedback=True), True),
        (mt.QSGD(127, feedback=True), False),
        (mt.Threshold(1e6), True),
        (mt.TopK(0.05), False),
        (mt.EFSign(), False),
    ],
)
@pytest.mark.long
def test_a_residual_that_grows_without_end_is_noticed(code, grows):
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        trained(2, 100, lambda params: torch.optim.SGD(params, lr=1e-3), compressor=code)
    said = [str(each.message) for each in said if "grows without end" in str(each.message)]
    assert len(said) == grows and all("send more" in each for each in said)


@pytest.mark.parametrize("decay, diverges", [(0.5, False), (1.0, True)])
def test_a_residual_above_the_input_gets_a_warning_only_if_it_grows(decay, diverges, recwarn):
    def exchange(compressor, values, residual, segments, context):
        residual.copy_(1.02 * values)
        yield

    feedback, residual = ErrorFeedback(), torch.zeros(4)
    for step in range(192):
        spans, context = Spans(residual, residual, decay), RankContext(0, 32, step)
        list(feedback.run(exchange, mt.Int4(), torch.ones(4), spans, [], context))
    assert sum("grows without end" in str(each.message) for each in recwarn) == diverges


@pytest.mark.parametrize("interval, count", [(1, 1), (2000, 0)])
def test_only_frequent_resets_of_the_residuals_get_a_warning(interval, count, recwarn):
    buffer = ResidualBuffer(lambda kind: True)
    buffer.in_place = True
    layout = SimpleNamespace(flats={"kind": torch.ones(4)}, kinds=[], slots=[])
    for _ in range(30):
        buffer.steps += interval
        buffer.begin(layout, adds=False)
        buffer.discard()
    assert sum("resets the error feedback" in str(each.message) for each in recwarn) == count


@pytest.mark.long
@pytest.mark.few(5)
@pytest.mark.parametrize("shard_state", [None, False])
@pytest.mark.parametrize("name, error", [("bf16", 2**-7), ("int8", 2**-6), ("int4", 2**-4)])
@pytest.mark.parametrize("size", [2, 3])
def test_halves_of_an_exchange_train_like_the_whole(size, name, error, shard_state):
    mine = ended(size, 12, compressor=name, schedule="dear", shard_state=shard_state)
    dense = averaged(12, size)
    assert 0 < (mine - dense).norm() < error * (dense - values(network())).norm()


@pytest.mark.long
@pytest.mark.few(5)
@pytest.mark.parametrize("shard_state", [None, False])
@pytest.mark.parametrize("code", ["bf16", "int8", mt.Int4("stochastic")])
def test_rounded_differences_of_parameters_do_not_add_up(code, shard_state):
    def program(comm, steps):
        net = torch.nn.Linear(50, 20, bias=False)
        with torch.no_grad():
            net.weight.copy_(torch.arange(1000.0).view(20, 50).sin())
        first, pull = net.weight.detach().clone(), torch.arange(1000.0).view(20, 50).cos()
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=0.01),
            net,
            comm,
            compressor=code,
            schedule="dear",
            shard_state=shard_state,
        )
        for _ in range(steps):
            opt.zero_grad()
            (net.weight * pull * (comm.rank + 1)).sum().backward()
            opt.step()
        opt.synchronize()
        return (net.weight - first + 0.01 * steps * 1.5 * pull).abs().max().item() / 0.015

    assert max(run(2, lambda comm: program(comm, 60))) < 0.8  # of one step


@pytest.mark.long
@pytest.mark.parametrize("synchronizer", ["bsp", "stale"])
@pytest.mark.parametrize("code", ["int4", mt.TopK(0.05)], ids=repr)
def test_nothing_is_lost_of_a_matrix_that_some_ranks_leave_out(code, synchronizer):
    """Nor where nobody uses it, and there is no update that could pay what is owed."""

    def loss(net, rank, step):
        data = batch(rank, step)
        uses = rank < 2 and step != 2
        return (net(data) if uses else net[2](data[:, :1].expand(8, 32))).square().sum()

    def program(comm):
        net, rate = network(), 1e-9
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=rate),
            net,
            comm,
            compressor=code,
            synchronizer=synchronizer,
        )
        for step in range(4):
            opt.zero_grad()
            loss(net, comm.rank, step).backward()
            opt.step()
        kept = saved(net, opt)["communication"]["plan"]["method"]["kept"]
        left = kept["gradients"]["0.weight"]
        used = (network()[0].weight - net[0].weight) / rate
        total = sum(
            torch.autograd.grad(loss(net, rank, step), net[0].weight)[0] / 3
            for rank in range(2)
            for step in (0, 1, 3)
        )
        return ((used + left - total).norm() / total.norm()).item()

    assert max(run(3, program)) < 1e-4
