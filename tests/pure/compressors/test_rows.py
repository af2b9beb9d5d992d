"""The chunks of all ranks in one call: the same bits as row by row, and no work per rank."""

from dataclasses import dataclass

import pytest
import torch
from line_counts import count_lines

from mpitrain.compressors import TABLE, Int8, RankContext, Segment, Sign, fused, native, rows
from mpitrain.compressors.exchange import chunk_bounds, gathered, two_step
from tests.pure.compressors.test_compressors import answered, meaned, normal

CODECS = [name for name, kind in TABLE.items() if issubclass(kind, rows.RowCodec)]


@pytest.fixture(params=["native", "torch"])
def kernels(request, monkeypatch):
    if request.param == "torch":
        monkeypatch.setattr(native, "library", lambda: None)


@pytest.mark.parametrize("name", CODECS)
def test_all_rows_at_once_have_the_bits_of_one_call_per_row(name, kernels):
    codec, values, ctx = TABLE[name](), normal(2000), RankContext(3, 7, turn=9, place=512)
    bounds = 0, 300, 600, 900, 900, 1412, 1924, 2000
    messages, expected = torch.zeros(2, 7, codec.length(512), dtype=torch.uint8)
    residual, decoded, its_residual, its_decoded = torch.zeros(4, 2000)
    for rank in range(7):
        chunk = slice(*bounds[rank : rank + 2])
        seeded = codec.with_seed(ctx.seed(3 * 7 + rank)) if hasattr(codec, "with_seed") else codec
        seeded.encode(values[chunk], expected[rank], its_residual[chunk])
        codec.sum(expected[rank : rank + 1], its_decoded[chunk])

    rows.encode_chunks(codec, values, messages, residual, ctx, bounds)
    rows.decode_chunks(codec, messages, decoded, bounds)

    assert torch.equal(messages, expected) and torch.equal(residual, its_residual)
    assert torch.equal(decoded, its_decoded) and decoded.any()


def echoed(codec, values, size):
    """Run rank 1's exchange with ranks that send the same; return the bytes of its messages."""
    steps = codec.talk(codec, values, None, [Segment(0, len(values))], RankContext(1, size))
    nbytes, answer = 0, None
    try:
        while True:
            collective, answer, _ = steps.send(answer)
            nbytes += answer.nbytes * (2 if collective == "all_reduce" else 1)
            if collective != "all_reduce":
                answer = answer[1].repeat(size)
    except StopIteration:
        return nbytes


@pytest.mark.long
@pytest.mark.parametrize("name", CODECS)
def test_4096_ranks_run_no_more_python_than_16(name, kernels):
    codec, lines = TABLE[name](), {}
    for size in (16, 4096):
        values = torch.ones(size * codec.unit)
        assert echoed(codec, values, size) < 2 * values.nbytes  # and the bounds are cached
        with count_lines(folder="") as counts:
            echoed(codec, values, size)
        lines[size] = counts.total()
    assert 0 < lines[4096] <= lines[16]


@pytest.mark.parametrize("name", CODECS)
def test_padding_never_makes_a_bucket_longer_than_dense(name):
    for count, size in (256, 3), (256, 5), (1000, 64), (1 << 18, 4096):
        assert echoed(TABLE[name](), torch.ones(count), size) <= 2 * 4 * count


def test_a_bucket_too_short_for_its_ranks_is_still_a_vote():
    values = normal(33, 256)
    majority = values.sign().sum(0).sign()
    assert meaned(Sign(), values) == pytest.approx(2 * 32 / 33 * 4 * 256)
    assert torch.equal(values, majority.expand(33, -1))


def test_a_bucket_too_short_for_its_ranks_loses_nothing():
    given = normal(9, 256)
    values, residual = given.clone(), torch.empty_like(given)
    assert meaned(TABLE["int4"](), values, residual) == pytest.approx(2 * 8 / 9 * 4 * 256)
    torch.testing.assert_close(9 * values[0] + residual.sum(0), given.sum(0), rtol=0, atol=1e-5)


def test_a_reproducible_run_sums_short_buckets_in_rank_order_too():
    ctx = RankContext(0, 64, reproducible=True)
    assert next(Int8.talk(Int8(), torch.ones(256), None, [], ctx)).collective == "all_to_all"


def test_many_rows_are_summed_without_the_kernels():
    given = normal(rows.ORDERED_ROWS + 3, 40).bfloat16()
    total = torch.empty(40, dtype=torch.float64)
    TABLE["bf16"]().sum(given.view(torch.uint8), total)
    torch.testing.assert_close(total, given.double().sum(0))


def test_a_subclass_that_overrides_encode_is_called_for_every_chunk():
    counts = []

    @dataclass(frozen=True)
    class Counting(Int8):
        def encode(self, values, message, left):
            counts.append(len(values))
            super().encode(values, message, left)

    messages = torch.empty(3, Int8().length(512), dtype=torch.uint8)
    bounds = chunk_bounds(1100, 3, 256)
    rows.encode_chunks(Counting(), normal(1100), messages, None, RankContext(0, 3), bounds)
    assert counts == [512, 512, 76]


def test_a_codec_may_delegate_to_another():
    class Wrapper:
        def __getattr__(self, name):
            return getattr(Int8(), name)

    values = normal(3, 1100)
    expected = values.clone()
    assert meaned(Wrapper(), values) == meaned(Int8(), expected)
    assert torch.equal(values, expected)


@pytest.mark.parametrize("name", TABLE)
@pytest.mark.parametrize("count", [700, 2100, 2900])
def test_every_row_of_a_message_is_aligned_to_16_bytes(name, count, monkeypatch):
    def checked(collective, messages, peers):
        if row_count := {"all_to_all": 3, "all_gather": 3, "swap": 2}.get(collective):
            assert messages[0].nbytes % (16 * row_count) == 0
        return answered(collective, messages, peers)

    monkeypatch.setitem(meaned.__globals__, "answered", checked)
    assert meaned(TABLE[name](), normal(3, count) / 200, torch.zeros(3, count), turn=10_000)


@pytest.mark.parametrize("exchange", [two_step, gathered])
def test_a_codec_does_not_see_the_alignment_of_its_rows(exchange):
    class Bytes:
        unit, talk = 8, staticmethod(exchange)

        def length(self, count):
            return count

        def encode(self, values, message, left):
            message.copy_(values)

        def sum(self, messages, total):
            total.copy_(messages.view(-1).view(-1, len(total)).sum(0))

    values = torch.arange(72.0).view(3, 24)
    expected = values.mean(0)
    meaned(Bytes(), values)
    assert torch.equal(values, expected.expand(3, -1))


@pytest.mark.long
def test_gpu_tensors_are_not_divided_by_python_numbers():
    """A GPU would multiply by the reciprocal, and so differ from the Triton kernels and the CPU."""
    divisors = []

    class Divisions(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            if "div" in function.__name__:
                divisors.append(args[1])
            return function(*args, **(kwargs or {}))

    with Divisions():
        echoed(Int8(), torch.ones(1100, device="meta"), 3)
    assert divisors and all(torch.is_tensor(divisor) and divisor.is_meta for divisor in divisors)


def test_cpu_tensors_do_not_ask_for_triton(monkeypatch):
    monkeypatch.delattr(fused, "is_usable")
    assert meaned(Int8(), normal(3, 1100))
