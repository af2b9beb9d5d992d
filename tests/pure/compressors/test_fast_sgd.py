"""FastSGD's message, with the native kernels and with torch, against numpy in float64."""

import math
from fractions import Fraction

import numpy as np
import pytest
import torch

from mpitrain.compressors import FastSGD, TopK, native
from mpitrain.compressors.fast_sgd import pack, unpack
from mpitrain.errors import UsageError
from tests.pure.compressors.test_compressors import meaned, normal


@pytest.fixture(params=["native", "torch"])
def kernels(request, monkeypatch):
    if request.param == "torch":
        monkeypatch.setattr(native, "library", lambda: None)
    elif native.library() is None:
        pytest.skip("the native part is not built")


def reference(values, share, bits, per_block=None):
    """Return what is decoded of a flat float64 array."""
    block = round(per_block / share) if per_block else len(values)
    share, chosen = Fraction(per_block, block) if per_block else share, []
    for start in range(0, len(values), block):
        order = np.argsort(-np.abs(values[start : start + block]), kind="stable")
        chosen.append(start + order[: math.ceil(share * len(order))])
    chosen = np.concatenate(chosen)
    chosen, decoded = chosen[values[chosen] != 0], np.zeros_like(values)
    magnitudes = np.abs(values[chosen]).astype(np.float32).astype(np.float64)
    fractions, exponents = np.frexp(magnitudes)
    logs = exponents + 2 * fractions  # linear between powers of two
    intervals = (logs - logs.min()) * 2 ** (bits - 1) // (np.ptp(logs) + 2.0**-23)
    for interval in set(intervals):
        members = chosen[intervals == interval]
        mean = np.float32(magnitudes[intervals == interval].mean())
        decoded[members] = np.sign(values[members]) * mean
    return decoded


def round_trip(codec, values):
    """Return the decoded values and the residual."""
    message = torch.full((1, codec.length(len(values))), 255, dtype=torch.uint8)
    decoded, residual = torch.ones_like(values), torch.ones_like(values)
    codec.encode(values, message[0], residual)
    codec.sum(message, decoded)
    return decoded, residual


@pytest.mark.parametrize(
    "bits, expected", [(1, [2, -2, 2, -2]), (2, [1, -1, 3, -3]), (8, [1, -1, 3, -3])]
)
def test_a_value_decodes_to_the_mean_of_its_interval(kernels, bits, expected):
    assert round_trip(FastSGD(1, bits), torch.tensor([1.0, -1, 3, -3]))[0].tolist() == expected


@pytest.mark.parametrize("share, bits", [(0.01, 4), (0.034, 2), (0.3, 1), (0.6, 3), (1, 8)])
@pytest.mark.parametrize("per_block", [None, 2, 64])
def test_the_codec_equals_numpy(kernels, share, bits, per_block):
    values = normal(3001) ** 3
    values[1000:2000] = values[1000:2000].round()  # ties and zeros
    decoded, residual = round_trip(FastSGD(share, bits, per_block), values)
    expected = reference(values.double().numpy(), share, bits, per_block)
    np.testing.assert_allclose(decoded, expected, rtol=2**-23)
    assert torch.equal(residual, values - decoded) and residual.norm() < values.norm()


def test_indices_survive_wherever_they_are_and_zeros_stay_zeros(kernels):
    random = np.random.default_rng(0)
    for _ in range(60):
        count = int(2 ** random.uniform(0, 13))
        codec = FastSGD(float(2 ** random.uniform(-10, 0)), int(random.integers(1, 9)))
        room = math.ceil(codec.share * count)
        used = random.choice([room, random.integers(room + 1)])
        spread = random.choice(count, used, replace=False)
        indices = [spread, np.arange(used), np.arange(count - used, count)][random.integers(3)]
        values = torch.zeros(count)
        values[indices] = torch.from_numpy(random.choice([-1.5, 1.5], used)).float()
        decoded, residual = round_trip(codec, values)
        assert torch.equal(decoded, values) and not residual.any(), (codec, count, used)


def test_the_largest_int32_index_survives():
    layout = FastSGD(1e-9, 8).layout(2**31)
    values, indices = torch.tensor([1.0, -2, -4]), torch.tensor([0, 2**30 + 5, 2**31 - 1])
    message = torch.empty(layout.nbytes, dtype=torch.uint8)
    pack(values, indices, message, layout)
    assert [x[0].tolist() for x in unpack(message[None], layout)] == [[1, -2, -4], indices.tolist()]


@pytest.mark.parametrize("codec", [TopK(1e-9), FastSGD(1e-9), FastSGD(1e-9, per_block=2)], ids=repr)
def test_a_tensor_beyond_int32_indices_is_refused(codec):
    values = torch.empty(2**31 + 1, device="meta")
    with pytest.raises(UsageError, match="2147483649 elements"):
        codec.encode(values, torch.empty(codec.length(len(values)), dtype=torch.uint8), None)


@pytest.mark.parametrize("share", [0.001, 0.01, 1 / 32, 0.05, 0.7])
def test_an_index_takes_at_most_two_bits_more_than_the_log_of_the_mean_gap(share):
    entries = math.ceil(share * 10**6)
    index_bits = 8 * (FastSGD(share, 2).length(10**6) - 8) / entries - 2  # 8 bytes of means
    assert math.log2(1 / share) < index_bits <= 2 + math.log2(1 / share) + 64 / entries


def test_each_rank_sends_its_message_to_all_others():
    # 128 entries of 5 + 2 bits, a bitmap of 128 + 127 bits, and two means
    assert meaned(FastSGD(1 / 32, 2), normal(3, 4096)) == 2 * (112 + 32 + 8 + 8)  # 8 align the row


@pytest.mark.parametrize("wrong", [torch.nan, torch.inf, -torch.inf])
@pytest.mark.parametrize("per_block", [None, 2])
def test_a_value_that_is_not_finite_arrives_at_its_index(kernels, wrong, per_block):
    values = normal(1000)
    values[77] = wrong
    decoded = round_trip(FastSGD(per_block=per_block), values)[0]
    assert not decoded[77].isfinite() and decoded.isfinite().sum() == 999


@pytest.mark.parametrize(
    "name, value", [("bits", 0), ("bits", 9), ("bits", 2.0), ("share", 0), ("per_block", 65)]
)
def test_an_invalid_option_is_named(name, value):
    with pytest.raises(UsageError, match=rf"FastSGD\({name}={value}\): give"):
        FastSGD(**{name: value})
