"""`int8` and `int4` on values that differ in scale, against numpy and training in plain torch."""

import io
import struct
from functools import partial

import numpy
import pytest
import torch
from uneven_inputs import MAX_ERROR, error_of_small_columns, layer, loss_of

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.compressors import Int4, Int8, native
from mpitrain.shared_run.weights import ENTRY, Chunk
from tests.pure.compressors.test_compressors import normal

CODECS = {"int8": Int8(), "int4": Int4()}
STOCHASTIC = {"int8": Int8("stochastic"), "int4": Int4("stochastic")}
HIGHEST = {"int8": 127, "int4": 7}
each_name = pytest.mark.parametrize("name", CODECS)


@pytest.fixture(params=["native", "torch"])
def each_implementation(request, monkeypatch):
    assert native.library()
    if request.param == "torch":
        monkeypatch.setattr(native, "library", lambda: None)


def round_trip(codec, values):
    """Return the decoded values, the residual and the message."""
    flat = values.flatten()
    message = torch.zeros(1, codec.length(len(flat)), dtype=torch.uint8)
    decoded, residual = torch.empty_like(flat), torch.empty_like(flat)
    codec.encode(flat, message[0], residual)
    codec.sum(message, decoded)
    return decoded.view_as(values), residual.view_as(values), message[0]


def uneven_blocks():
    """Return blocks with one large column, two small ones, a spread, a row, and an outlier."""
    scales = torch.ones(5, 8, 32)
    scales[0, :, 0] = 1e4
    scales[1, :, :2] = 1e-4
    scales[2] = torch.logspace(0, 4, 32)
    scales[3, 5] = 3000
    blocks = normal(5, 256) * scales.flatten(1)
    blocks[4] = blocks[4].sign()
    blocks[4, 3] = 260
    return blocks


def levels_of(scale, highest):
    """Return the magnitudes that the format gives to the integers 0 to `highest`."""
    word = int(scale.view(torch.int32))
    top, step = word >> 16 & 0x7FFF, word & 0xFFFF
    gaps = [0] + [step] * (highest // 3) + [2 * step] * (highest - 1 - highest // 3)
    bits = (top - numpy.cumsum(gaps)[::-1]).astype(numpy.uint32) << 16
    return numpy.concatenate([[0], bits.view(numpy.float32)]).astype(numpy.float64)


@each_name
def test_uneven_values_are_rounded_to_the_nearest_logarithmic_level(name, each_implementation):
    blocks = uneven_blocks()
    blocks[:, 9] = 0

    decoded, residual, message = round_trip(CODECS[name], blocks)

    scales = message[:20].view(torch.float32)
    assert (scales < 0).all()
    for block, found, scale in zip(blocks.numpy(), decoded.numpy(), scales, strict=True):
        levels = levels_of(scale, HIGHEST[name])
        nearest = levels[abs(abs(block)[:, None] - levels).argmin(1)]
        assert numpy.array_equal(found, numpy.sign(block) * nearest)
        assert abs(block).max() <= levels[-1] <= abs(block).max() * (1 + 2**-7)
    assert torch.equal(residual, blocks - decoded)


def test_int8_keeps_the_small_values_of_uneven_blocks(each_implementation):
    blocks = uneven_blocks()

    errors = round_trip(Int8(), blocks)[1] / blocks

    assert (errors.abs() > 0.14).sum() <= 0.05 * blocks.numel()  # those below the lowest level


@pytest.mark.parametrize("scale, lost_shares", [(1e-4, (0, 0.1)), (1e-3, (0.5, 1))])
def test_int8_keeps_one_small_column_in_32_only_if_it_is_very_small(scale, lost_shares):
    matrix = normal(800, 32)
    matrix[:, 0] *= scale

    decoded, _, _ = round_trip(Int8(), matrix)

    assert lost_shares[0] <= (decoded[:, 0] == 0).float().mean() <= lost_shares[1]


@each_name
def test_ordinary_values_are_rounded_to_even_levels(name, each_implementation):
    blocks = normal(500, 256)
    blocks[::2, 100:] = 0
    blocks[1::4, :50] *= 1e-9  # as the rounding errors of sums that should be zero

    decoded, _, _ = round_trip(CODECS[name], blocks)

    scales = blocks.abs().amax(1, keepdim=True) / HIGHEST[name]
    assert torch.equal(decoded, (blocks / scales).round() * scales)


@pytest.mark.parametrize("codec", [*CODECS.values(), *STOCHASTIC.values()], ids=repr)
def test_the_kernel_has_the_bits_of_torch_at_any_magnitude(codec, monkeypatch):
    spreads = torch.linspace(0, 9, 300)[:, None] * torch.linspace(-1, 0, 256)
    blocks = normal(300, 256) * 10**spreads
    magnitudes = torch.logspace(-42, 37, 300)[torch.arange(300) * 7 % 300]
    blocks *= magnitudes[:, None]
    blocks[150] = uneven_blocks()[0] * 1e33
    blocks[150, 0] = torch.finfo(torch.float32).max  # it has no finite bfloat16 above it
    values = blocks.flatten()[:-99]
    assert native.library()

    found = round_trip(codec, values)
    monkeypatch.setattr(native, "library", lambda: None)
    expected = round_trip(codec, values)

    assert 100 < (found[2][:1200].view(torch.float32) < 0).sum() < 250
    assert all(map(torch.equal, found, expected))


@each_name
@pytest.mark.parametrize("bad", [torch.nan, -torch.inf])
def test_a_non_finite_value_spoils_its_uneven_block_only(name, bad, each_implementation):
    blocks = uneven_blocks()
    blocks[2, 7] = bad

    decoded, _, _ = round_trip(CODECS[name], blocks)

    assert decoded.isfinite().sum(1).tolist() == [256, 256, 0, 256, 256]


@each_name
def test_a_loss_scale_changes_no_rounding(name):
    blocks = uneven_blocks()

    scaled, _, _ = round_trip(CODECS[name], blocks * 65536)

    assert torch.equal(scaled / 65536, round_trip(CODECS[name], blocks)[0])


@each_name
def test_stochastic_rounding_to_logarithmic_levels_is_unbiased(name):
    block, draws = uneven_blocks()[2], 2000

    decoded, _, message = round_trip(STOCHASTIC[name], block.repeat(draws, 1))

    levels = levels_of(message[:4].view(torch.float32), HIGHEST[name])
    gaps = numpy.diff(levels)[levels.searchsorted(block.abs().numpy()) - 1]
    errors = (decoded.double().mean(0) - block).abs().numpy()
    assert (errors <= 5 * gaps / 2 / draws**0.5).all()  # a draw deviates by at most half a gap


@pytest.mark.parametrize("nodes", [(0, 0, 0), (0, 0, 1, 1)], ids=["flat", "hierarchical"])
def test_the_mean_gradient_of_small_columns_survives_both_roundings(nodes):
    def program(comm):
        model = layer()
        sgd = torch.optim.SGD(model.parameters())
        optimizer = mt.DistributedOptimizer(sgd, model, comm, compressor="int8")
        loss_of(model, 0, comm.rank, comm.size).backward()
        optimizer.step()
        return model.weight.grad.clone()

    first, *others = run(len(nodes), program, nodes=nodes)

    assert all(torch.equal(first, other) for other in others)
    assert error_of_small_columns(first) < MAX_ERROR


def trained_loss(wrap=None, rank=0, size=1, steps=500):
    model = layer()
    optimizer = torch.optim.Adam(model.parameters())
    if wrap:
        optimizer = wrap(optimizer, model)
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = 0.012 * (1 - step / steps) ** 2
        optimizer.zero_grad()
        loss_of(model, step, rank, size).backward()
        optimizer.step()
    return loss_of(model, steps).item()


@pytest.mark.long
def test_a_layer_learns_beside_an_input_in_the_thousands():
    def program(comm):
        wrap = partial(mt.DistributedOptimizer, comm=comm, compressor="int4")
        return trained_loss(wrap, comm.rank, comm.size)

    losses = run(3, program)

    assert max(losses) < trained_loss() + 0.2  # a tenth of the loss before training


@pytest.mark.parametrize("codec, largest", [(mt.Int8(), 127), (mt.Int4(), 7)])
def test_the_files_of_a_shared_run_have_only_even_levels(codec, largest):
    values, file = torch.tensor([10_000.0] + [1.0] * 255), io.BytesIO()
    Chunk("weight", slice(256), values, trained=True, codec=codec).write(file, values, final=False)
    (scale,) = struct.unpack_from("<f", file.getvalue(), ENTRY.size)
    assert scale == pytest.approx(10_000 / largest)
