"""LeanDiLoCo's residual and outer momentum in 8 bits, against numpy."""

import copy
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
from methods import restore, saved

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.compressors import RankContext, Segment
from mpitrain.compressors.error_feedback import ErrorFeedback, NarrowSpans
from mpitrain.compressors.exchange import gathered
from mpitrain.compressors.int8_blocks import Int8Blocks
from mpitrain.errors import ResultWarning
from mpitrain.synchronizers.local_steps.kernels import OuterStep, step_and_write_back
from tests.pure.synchronizers.test_kernels import assert_same_bits, calls  # noqa: F401


def rounded(values):
    """Return float32 `values` as 8 bits hold them."""
    blocks = values.double().numpy()
    for block in np.split(blocks, range(256, len(blocks), 256)):
        if not np.isfinite(block).all():
            block[:] = np.nan
            continue
        unit = 2.0 ** (np.frexp(max(abs(block).max(), 2.0**-94))[1] - 7)
        codes = np.where(abs(block) < 2 * unit, np.trunc(block / unit), np.rint(block / unit))
        block[:] = codes.clip(-127, 127) * unit + 0.0
    return torch.from_numpy(blocks).float()


def normal(seed, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def hard_blocks(seed):
    """Return blocks of all sizes, with zeros, denormals, ties, non-finite values, a short end."""
    blocks = normal(seed, 9, 256) * torch.tensor([1, 0, 1e-39, 1e-29, 1e37, 9, 1, 1, 1])[:, None]
    blocks[5] = (4 * blocks[5]).round() / 2
    blocks[5, :2] = torch.tensor([127.9, -127.9])
    blocks[6, 3 * seed], blocks[7, 200] = torch.inf, torch.nan
    return blocks.view(-1)[:-99]


def check_narrow_step(dtype):
    """`dtype` is that of the parameter, or None for a step without one."""
    delta, blocks = hard_blocks(0), Int8Blocks.of(hard_blocks(1))
    velocity = 0.9 * rounded(hard_blocks(1)) + 1.1 * delta
    update = 0.7 * (0.3 * velocity + 1.1 * delta)
    step = OuterStep(0.7, 0.9, velocity=blocks, lookahead=0.3, gain=1.1)
    if dtype is None:
        step.compute(delta)
    else:
        param = normal(2, len(delta)).to(dtype)
        update = (param + update).to(dtype)
        step_and_write_back(param, delta, step)
        assert_same_bits([param], [update])
    assert_same_bits([delta, blocks.to(torch.float32)], [update, rounded(velocity)])


def check_narrow_feedback():
    """The exchange sends nothing, so all stays in the residual. The second segment is unused."""
    count, before = len(hard_blocks(0)), rounded(hard_blocks(1))
    blocks = [Int8Blocks.of(before), Int8Blocks.of(before)]
    segments = [Segment(0, count), Segment(count, 2 * count, used=False)]

    def keep(compressor, values, residual, segments, context):
        residual.copy_(values)
        yield from ()

    values, context = hard_blocks(0).repeat(2), RankContext(0, 2, scale=1 / 3)
    list(ErrorFeedback().run(keep, mt.TopK(), values, NarrowSpans(blocks), segments, context))
    total = hard_blocks(0) + before * (1 / 3)
    assert_same_bits(values.split(count), [total, torch.zeros(count)])
    assert_same_bits([x.to(torch.float32) for x in blocks], [rounded(3 * total), before])


@pytest.mark.usefixtures("calls")
def test_the_kernels_have_the_bits_of_numpy():
    for dtype in torch.float32, torch.bfloat16, None:
        check_narrow_step(dtype)
    check_narrow_feedback()


def test_stored_values_survive_bfloat16_and_a_second_rounding():
    values = torch.cat([normal(0, 1 << 17), hard_blocks(0)])  # two chunks
    stored = Int8Blocks.of(values).to(torch.bfloat16)
    assert_same_bits([stored, Int8Blocks.of(stored).to(torch.float32)], [rounded(values)] * 2)


def test_an_idle_momentum_decays_to_zero_beside_a_busy_one():
    blocks = Int8Blocks.of(torch.ones(2))
    for _ in range(16):
        OuterStep(1, 0.75, True, blocks).compute(torch.tensor([0.25, 0]))
    assert blocks.to(torch.float32)[1] == 0


def start(comm, dtype=torch.float32, method=mt.LeanDiLoCo, compressor=None, **options):
    """A matrix of 18 blocks, one that lies by columns, and a vector."""
    shapes = torch.zeros(18, 256), torch.zeros(70, 67).T, torch.zeros(300)
    net = torch.nn.ParameterList(x.to(dtype) for x in shapes)
    synchronizer = method(**{"every": 2, "adjust_optimizer": False} | options)
    sgd = torch.optim.SGD(net.parameters(), 1)
    return net, mt.DistributedOptimizer(
        sgd, net, comm, synchronizer=synchronizer, compressor=compressor
    )


def train(net, opt, replica, steps):
    for step in steps:
        for param in net:
            delta = normal(100 * step + replica, *param.shape)
            param.grad = -delta.to(param.dtype) if param.requires_grad else None
        opt.step()
    return [param.detach().clone() for param in net]


def momentum_of(communication):
    return communication["plan"]["method"]["kept"]["outer momentum"]["0"].view(-1)


def one_bit(x):
    blocks = x.view(-1, 256)
    mantissa, exponent = torch.frexp(1.25 * blocks.abs().mean(1, keepdim=True))
    return (blocks.sign() * torch.ldexp((256 * mantissa).floor() / 256, exponent)).view_as(x)


def plain_rounds(size, rounds):
    """Return the first matrix and its momentum, and the norm of each rank's residual."""
    weights = velocity = torch.zeros(18 * 256)
    residuals = torch.zeros(size, len(weights))
    is_own = torch.arange(len(weights)) * size // len(weights) == torch.arange(size)[:, None]
    for step in range(rounds):
        deltas = torch.stack([normal(100 * step + rank, 18, 256).view(-1) for rank in range(size)])
        totals = deltas + 0.9 * residuals
        messages = torch.where(is_own, totals, one_bit(totals))
        mean = one_bit(messages.mean(0))
        errors = torch.where(is_own, size * (messages.mean(0) - mean), totals - messages)
        residuals = torch.stack([rounded(error) for error in errors])
        velocity = 0.8 * velocity + 0.8 * mean
        weights, velocity = weights + 1.5 * 0.8 * mean + 0.7 * velocity, rounded(velocity)
    return weights, velocity, residuals.norm(dim=1).tolist()


def test_rounds_equal_plain_torch():
    def program(comm):
        net = torch.nn.ParameterList([torch.zeros(18, 256)])
        method = mt.LeanDiLoCo(1, adjust_optimizer=False)
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), 1), net, comm, synchronizer=method
        )
        (weights,) = train(net, opt, comm.rank, range(4))
        return weights, momentum_of(opt.communication_state()), opt.traffic.residual

    weights, velocity, norms = plain_rounds(3, 4)
    for found, norm in zip(run(3, program), norms, strict=True):
        torch.testing.assert_close(found[0].view(-1), weights)
        assert found[1].dtype == torch.bfloat16 and torch.equal(found[1], velocity)
        assert found[2] == pytest.approx(norm, rel=1e-4)


LAYOUTS = {
    "flat": ((0, 0, 0), {}),
    "divided": ((0, 0, 1, 1, 1), {}),
    "divided, overlap, bfloat16": ((0, 0, 1, 1), {"overlap": True, "dtype": torch.bfloat16}),
    "by node": ((0, 0, 1, 1), {"between": "ranks"}),
    "top_k": ((0, 0), {"compressor": mt.TopK(0.3)}),
    "top_k, divided": ((0, 0, 1, 1), {"compressor": mt.TopK(0.3)}),
}
each_layout = pytest.mark.parametrize("nodes, options", LAYOUTS.values(), ids=LAYOUTS)


def replica_of(comm, options):
    return comm.node if comm.node_count > 1 and "between" not in options else comm.rank


@each_layout
@pytest.mark.filterwarnings("ignore:saves, snapshots")
def test_resumes_are_exact_with_frozen_and_unfrozen_parameters(nodes, options):
    def program(comm, restarts):
        net, opt = start(comm, **options)
        for step in range(12):
            if step in (4, 8):
                state = saved(net, opt)
                if restarts:
                    net, opt = start(comm, **options)
                    restore(state, net, opt)
            net[0].requires_grad_(step > 0)
            net[1].requires_grad_(not 4 <= step < 9)
            train(net, opt, replica_of(comm, options), [step])
        return saved(net, opt)["model"]

    went_on, resumed = (run(len(nodes), partial(program, restarts=x), nodes=nodes) for x in (0, 1))
    for found in went_on + resumed:
        torch.testing.assert_close(found, went_on[0], rtol=0, atol=0)


@pytest.mark.parametrize("layout", ["flat", "divided", "by node"])
def test_a_ranks_own_state_dict_resumes_exactly(layout):
    nodes, options = LAYOUTS[layout]

    def program(comm):
        (net, opt), (other, resumed) = start(comm, **options), start(comm, **options)
        train(net, opt, replica_of(comm, options), range(4))
        other.load_state_dict(net.state_dict())
        resumed.load_state_dict(copy.deepcopy(opt.state_dict()))
        pairs = (net, opt), (other, resumed)
        ends = [train(*pair, replica_of(comm, options), range(4, 6)) for pair in pairs]
        torch.testing.assert_close(*ends, rtol=0, atol=0)

    run(len(nodes), program, nodes=nodes)


@each_layout
def test_two_rounds_are_those_of_float64_state_but_for_rounding(nodes, options):
    def program(comm, **changes):
        net, opt = start(comm, **options | changes)
        weights = train(net, opt, replica_of(comm, options), range(4))
        return torch.cat([x.flatten().float() for x in weights]), opt.traffic.residual

    narrow = run(len(nodes), program, nodes=nodes)[0]
    wide = run(len(nodes), partial(program, dtype=torch.float64), nodes=nodes)[0]
    # A rounding of 1 % flips about that share of the signs. A lost residual would flip a fifth.
    assert 0 < (narrow[0] - wide[0]).abs().mean() < 0.04 * wide[0].abs().mean()
    if "overlap" not in options:  # else an exchange is writing to it
        assert narrow[1] == pytest.approx(wide[1], rel=0.03)


def test_complex_parameters_keep_their_momentum_in_full():
    def program(comm):
        net, opt = start(comm, torch.complex64, every=1)
        return train(net, opt, comm.node, [0, 0])[2]

    mean = 0.8 * (normal(0, 300) + normal(1, 300)) / 2
    expected = (1.5 + 0.7) * mean + (1.5 + 0.7 * 1.8) * mean
    torch.testing.assert_close(run(4, program, nodes=(0, 0, 1, 1))[0], expected + 0j)


def test_a_residual_that_keeps_all_gets_a_warning():
    def program(comm):
        train(*start(comm, compressor=mt.Threshold(1e9), every=1), comm.rank, range(57))

    with pytest.warns(ResultWarning, match="grows without end"):
        run(2, program)


def test_other_compressors_hold_the_float_residual_of_one_bucket_at_a_time():
    in_flight, counts = {0: 0, 1: 0}, []

    @dataclass(frozen=True)
    class Counted(mt.TopK):
        def talk(self, codec, values, residual, segments, ctx):
            in_flight[ctx.rank] += 1
            counts.append(in_flight[ctx.rank])
            yield from gathered(codec, values, residual, segments, ctx)
            in_flight[ctx.rank] -= 1

    def program(comm):
        net = torch.nn.ParameterList(torch.zeros(512, 512) for _ in range(2))  # two buckets
        sgd = torch.optim.SGD(net.parameters(), 1)
        options = {"synchronizer": mt.LeanDiLoCo(1), "compressor": Counted()}
        train(net, mt.DistributedOptimizer(sgd, net, comm, **options), comm.rank, [0])

    run(2, program)
    assert counts == [1] * 4


@pytest.mark.parametrize("method", [mt.LeanDiLoCo, mt.OneBitDiLoCo])
def test_a_loaded_momentum_is_rounded_once_on_other_nodes(method):
    def save(comm):
        net, opt = start(comm, method=method)
        train(net, opt, comm.rank, range(6))
        return saved(net, opt)

    def load(comm):
        net, opt = start(comm)
        restore(state, net, opt)
        train(net, opt, comm.node, [6])  # which ends no round
        return saved(net, opt)

    state = run(3, save)[0]
    again = run(4, load, nodes=(0, 0, 1, 1))[0]
    before, after = (momentum_of(x["communication"]) for x in (state, again))
    assert torch.equal(after, rounded(before))
    assert torch.equal(after, before) == (method is mt.LeanDiLoCo)
