"""Compressors and their talks: all ranks in one loop, against sums in float64."""

import numpy as np
import pytest
import torch

from mpitrain.compressors import (
    BF16,
    DGC,
    FP16,
    QSGD,
    TABLE,
    EFSign,
    FastSGD,
    GTopK,
    Int4,
    Int8,
    Natural,
    OneBit,
    PowerSGD,
    RandomK,
    RankContext,
    ScaleCom,
    Segment,
    Sign,
    TernGrad,
    Threshold,
    TopK,
    assign_compressors,
    make_compressor,
    native,
)
from mpitrain.compressors.threshold import indices_above
from mpitrain.errors import UsageError

NARROW = {"bf16": 2**-8, "fp16": 2**-11, "int8": 1 / 120, "int4": 1 / 6.5}
UNBIASED = {
    "int8": Int8("stochastic"),
    "int4": Int4("stochastic", feedback=False),
    "qsgd": QSGD(),
    "qsgd of 7": QSGD(7),
    "terngrad": TernGrad(),
    "natural": Natural(),
}
OWING = {
    "int4": Int4(),
    "one_bit": OneBit(),
    "ef_sign": EFSign(),
    "top_k": TopK(0.05),
    "random_k": RandomK(0.05),
    "threshold": Threshold(1.5),
    "gtop_k": GTopK(0.05),
    "scale_com": ScaleCom(0.05),
    "power_sgd": PowerSGD(2, warmup=0),
    "dgc": DGC(0.05, 0, 0),
    "fast_sgd": FastSGD(0.05, 2),
}


def meaned(code, values, left=None, runs=None, turn=0):
    """Let every rank talk about its row of `values`, which become the means; return bytes sent."""
    size, count = values.shape
    runs = [Segment(*run) for run in runs or [(0, count)]]
    left = [None] * size if left is None else left
    talks = [
        code.talk(code, row, rest, runs, RankContext(rank, size, turn))
        for rank, (row, rest) in enumerate(zip(values, left, strict=True))
    ]
    asks, sent = [next(talk) for talk in talks], 0
    while asks:
        assert len({(ask.collective, ask.message.shape) for ask in asks}) == 1
        nbytes, answers = answered(
            asks[0].collective, [ask.message for ask in asks], [ask.peer for ask in asks]
        )
        sent, asks = sent + nbytes, []
        for talk, answer in zip(talks, answers, strict=True):
            try:
                asks.append(talk.send(answer.clone()))
            except StopIteration:
                pass
    return sent


def answered(collective, rows, peers):
    """Return the bytes that a rank sends, and what each gets."""
    size, nbytes = len(rows), rows[0].nbytes * (len(rows) - 1) / len(rows)
    if collective == "all_reduce":
        mean = torch.stack(rows).mean(0)
        for row in rows:
            row.copy_(mean)
        return 2 * nbytes, rows
    if collective == "swap":
        assert all(peers[peer] == rank for rank, peer in enumerate(peers))
        halves = [row.view(2, -1)[0].clone() for row in rows]
        return rows[0].nbytes / 2, [halves[peer] for peer in peers]
    if collective == "broadcast":
        assert len(set(peers)) == 1
        return nbytes, [rows[peers[0]]] * size
    rows = [row.view(size, -1) for row in rows]
    if collective == "all_to_all":
        return nbytes, [torch.stack([row[rank] for row in rows]).view(-1) for rank in range(size)]
    return nbytes, [torch.stack([row[rank] for rank, row in enumerate(rows)]).view(-1)] * size


def normal(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


# -- the exact small case of each ----------------------------------------------------------------


@pytest.mark.parametrize("code, mean", [(BF16(), 65.0), (FP16(), 64.75), (Int8(), 64.75)])
def test_sums_are_made_in_float32_and_rounded_once(code, mean):
    values = torch.tensor([256.0, 1, 1, 1])[:, None].repeat(1, 300)
    meaned(code, values)
    torch.testing.assert_close(values, torch.full_like(values, mean), rtol=1e-6, atol=0)


@pytest.mark.parametrize(
    "code, given, sent",
    [
        (OneBit(), [1, 3, -2, -4], [2, 2, -3, -3]),
        (EFSign(), [1, -3], [2, -2]),
        (EFSign(), [1, -3, 0, 0], [2, -2, 0, 0]),
        (Sign(), [0.5, -3, 0], [1, -1, 0]),
        (Int4(), [7, -3.4, 0.6], [7, -3, 1]),
        (FP16(), [2049, 2048], [2048, 2048]),
        (QSGD(1), [0, 5], [0, 5]),
        (Natural(), [2, -0.25, 0], [2, -0.25, 0]),
        (TernGrad(), [0, -1], [0, -1]),
        (TopK(0.5), [1, -2, 3, 2], [0, -2, 3, 0]),
    ],
)
def test_a_message_stands_for_what_the_paper_says(code, given, sent):
    values = torch.tensor(given, dtype=torch.float32)
    for count in (len(given), 300) if type(code) is not TopK else (len(given),):
        padded = torch.nn.functional.pad(values, (0, count - len(given)))
        message = torch.empty(1, code.length(count), dtype=torch.uint8)
        left, total = torch.empty(count), torch.empty(count)
        code.encode(padded, message[0], left)
        code.sum(message, total)
        assert total[: len(given)].tolist() == sent
        assert torch.equal(left, padded - total)


@pytest.mark.parametrize(
    "code, given, chances",
    [
        (TernGrad(), [0.5, -1], {0: 0.5, 1: 0.5}),
        (QSGD(1), [3, 4], {0: 0.4, 5: 0.6}),
        (Natural(), [2.5, 4], {2: 0.75, 4: 0.25}),
    ],
)
def test_a_number_is_rounded_as_often_as_the_paper_says(code, given, chances):
    values, found = torch.tensor(given, dtype=torch.float32), []
    message, total = torch.empty(1, code.length(2), dtype=torch.uint8), torch.empty(2)
    for seed in range(4000):
        code.with_seed(seed).encode(values, message[0], None)
        code.sum(message, total)
        found.append(total[0].item())
    for value, chance in chances.items():  # within 4 standard deviations
        assert abs(found.count(value) / 4000 - chance) < 4 * (chance * (1 - chance) / 4000) ** 0.5


def test_votes_are_counted_and_a_tie_is_none():
    values = torch.tensor([[1.0, 5, -1], [2, -1, -1], [-9, 0, 0.5]])
    meaned(Sign(), values)
    assert values[0].tolist() == [1, 0, -1]


@pytest.mark.parametrize(
    "code, mean, left",
    [
        (TopK(0.25), [2, 1.5, 0, 0], [[0, 0, 1, 0], [0, 0, 0, -2]]),
        (GTopK(0.25), [2, 0, 0, 0], [[0, 0, 1, 0], [0, 3, 0, -2]]),
        (ScaleCom(0.25), [2, 0, 0, 0], [[0, 0, 1, 0], [0, 3, 0, -2]]),
        (Threshold(2.5), [2, 1.5, 0, 0], [[0, 0, 1, 0], [0, 0, 0, -2]]),
    ],
)
def test_the_largest_travel_and_the_rest_is_left(code, mean, left):
    values, rest = torch.zeros(2, 100), torch.zeros(2, 100)
    values[:, :4] = torch.tensor([[4.0, 0, 1, 0], [0, 3, 0, -2]])
    code = type(code)(0.01) if type(code) is not Threshold else code
    meaned(code, values, rest)
    assert values[:, :4].tolist() == [mean] * 2
    assert rest[:, :4].tolist() == left


def test_another_rank_chooses_in_each_step():
    for turn in range(4):
        values = torch.eye(3).repeat_interleave(100, 1) * torch.linspace(1, 2, 300)
        meaned(ScaleCom(0.003), values, turn=turn)
        assert values[0].argmax() == 100 * (turn % 3) + 99


def test_places_are_drawn_anew_and_every_one_has_its_turn():
    met = torch.zeros(100)
    for turn in range(200):
        values = torch.ones(2, 100)
        meaned(RandomK(0.1), values, turn=turn)
        assert values[0].sum() == 10 and torch.equal(*values)
        met += values[0]
    assert met.min() > 5


def test_what_is_dropped_in_one_half_and_survives_in_the_other_is_not_lost():
    values = torch.zeros(4, 200)
    values[0, 0], values[1, 1], values[2, 0], values[3, 2] = 3, 4, 5, 1
    left, given = torch.zeros_like(values), values.clone()
    meaned(GTopK(0.005), values, left)  # 0 is dropped between 0 and 1, and wins between 2 and 3
    assert values[0].nonzero().tolist() == [[0]] and values[0, 0] == 1.25
    assert torch.equal(4 * values[0] + left.sum(0), given.sum(0))


def test_a_matrix_of_low_rank_is_sent_whole():
    left, right = normal(3, 40, 1), normal(1, 50, seed=1)
    values = (left @ right).view(3, -1)
    mean, rest = values.mean(0), torch.empty_like(values)
    sent = meaned(PowerSGD(1, warmup=0), values, rest, [(0, 2000, 40)])
    torch.testing.assert_close(values, mean.expand(3, -1), rtol=0, atol=1e-4)
    assert rest.sum(0).abs().max() < 1e-4 and sent == pytest.approx(2 * 2 / 3 * 4 * 90)


@pytest.mark.long
def test_products_come_near_the_best_of_their_rank():
    values, notes = normal(3, 1200), {}
    left, sizes, right = np.linalg.svd(values.mean(0).view(30, 40).double().numpy())
    for turn in range(300):
        found = values.clone()
        meaned(PowerSGD(2, warmup=0), found, runs=[(0, 1200, 30, notes)], turn=turn)
    best = (left[:, :2] * sizes[:2]) @ right[:2]
    assert np.abs(found[0].view(30, 40).numpy() - best).max() < 0.02


# -- properties ----------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("count", [1, 255, 256, 1000, 5000])
@pytest.mark.parametrize("name", NARROW)
def test_narrow_numbers_give_the_mean_within_their_steps(name, size, count):
    given = np.random.default_rng(count).standard_normal((size, count)).astype(np.float32)
    values = torch.from_numpy(given.copy())
    sent = meaned(TABLE[name](), values)
    mean = given.astype(np.float64).mean(0)
    assert np.abs(values.numpy() - mean).max() <= 2 * NARROW[name] * np.abs(given).max()
    assert all(torch.equal(row, values[0]) for row in values)
    if count == 5000:  # messages are padded to whole blocks, a fifteenth here
        short = {"int8": 1 + 4 / 256, "int4": 0.5 + 4 / 256}.get(name, 2)
        assert sent == pytest.approx(2 * (size - 1) / size * count * short, rel=0.2)


@pytest.mark.parametrize("size", [2, 3, 5, 7])
@pytest.mark.parametrize("name", OWING)
def test_what_is_sent_and_left_is_all_there_was(name, size):
    given = normal(size, 4000, seed=size)
    given[:, 1000:1024] = 0  # between two tensors there is nothing
    values, left = given.clone(), torch.full_like(given, 9)
    meaned(OWING[name], values, left, [(0, 1000, 25), (1024, 4000, 62)])
    torch.testing.assert_close(
        size * values[0].double() + left.double().sum(0), given.double().sum(0), rtol=0, atol=2e-4
    )
    assert all(torch.equal(row, values[0]) for row in values)
    assert not values[:, 1000:1024].any() and not left[:, 1000:1024].any()
    assert left.norm() < given.norm()


@pytest.mark.long
@pytest.mark.few(5)
@pytest.mark.parametrize("name, code", [*OWING.items(), *UNBIASED.items()])
def test_the_sum_of_updates_approaches_steps_times_the_mean(name, code):
    given = normal(3, 1200) + 0.5
    mean, total, left = given.double().mean(0), torch.zeros(1200).double(), torch.zeros(3, 1200)
    gaps = []
    for turn in range(400):
        values = given + left if code.feedback else given.clone()
        meaned(code, values, left if code.feedback else None, [(0, 1200, 30)], turn)
        total += values[0]
        if turn + 1 in (100, 400):
            gaps.append((total / (turn + 1) - mean).norm().item() / mean.norm().item())
    # what is owed stays bounded: a quarter is left in the end; errors at random: half
    assert gaps[1] < (0.5 if code.feedback else 0.65) * gaps[0] + 1e-6
    assert gaps[1] < 0.15


@pytest.mark.parametrize("wrong", [float("nan"), float("inf"), -float("inf")])
@pytest.mark.parametrize("name", TABLE)
def test_what_is_not_finite_on_one_rank_is_seen_by_all(name, wrong):
    values = normal(3, 12000)
    values[1, 300] = wrong
    meaned(TABLE[name](), values, turn=5000, runs=[(0, 12000, 100)])
    assert not any(torch.isfinite(row).all() for row in values)


@pytest.mark.parametrize("count", [1, 3, 700])
@pytest.mark.parametrize("name", TABLE)
def test_zeros_stay_zeros(name, count):
    values, code = torch.zeros(3, count), TABLE[name]()
    left = torch.ones(3, count) if code.feedback else None
    meaned(code, values, left, turn=5000)
    assert not values.any() and (left is None or not left.any())


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("name", TABLE)
def test_one_element_travels(name, size):
    values, left = torch.full((size, 1), 0.5), torch.zeros(size, 1)
    meaned(TABLE[name](), values, left if TABLE[name]().feedback else None)
    if name == "int1":  # its scale is that of a group of 32, so most arrives later
        assert values.min() > 0
        values += left.mean()
    assert values[:, 0].tolist() == [1.0 if name == "sign" else pytest.approx(0.5, rel=0.01)] * size


@pytest.mark.parametrize("name", ["top_k", "gtop_k", "threshold", "dgc", "power_sgd"])
def test_what_would_be_longer_travels_dense(name):
    code = {"threshold": Threshold(0), "power_sgd": PowerSGD(40, warmup=0)}.get(name)
    code = code or TABLE[name](0.5)
    values, left = normal(4, 100), torch.zeros(4, 100)
    mean = values.mean(0)
    meaned(code, values, left, [(0, 100, 10)], turn=5000)
    assert torch.equal(values[0], mean) and not left.any()


# -- the native part -----------------------------------------------------------------------------

NATIVE = {
    **UNBIASED,
    **{
        str(code): code
        for code in (
            BF16(),
            FP16(),
            Int8(),
            Int4(),
            EFSign(),
            OneBit(),
            Sign(),
            TopK(0.01),
            TopK(0.3),
            FastSGD(),
            FastSGD(0.9, 8),
            FastSGD(0.03, 2, per_block=3),
        )
    },
}


@pytest.mark.few(7)
@pytest.mark.parametrize("name", NATIVE)
@pytest.mark.parametrize("count", [1, 255, 256, 257, 5000, 100_000])
def test_native_and_torch_leave_the_same_bits(name, count, monkeypatch):
    if native.library() is None:
        pytest.skip("the native part is not built")
    code = NATIVE[name]
    code = code.with_seed(count) if hasattr(code, "with_seed") else code
    draw = torch.Generator().manual_seed(count)
    values = (
        torch.randn(3, count, generator=draw)
        * 10.0
        ** torch.randint(-30, 9, (3, 1 + count // 256), generator=draw).repeat_interleave(256, 1)[
            :, :count
        ]
    )
    values[1, ::7] = 0
    values[1, 1::3] = values[1, :1]  # many are equal
    found = []
    for library in (native.library, lambda: None):
        monkeypatch.setattr(native, "library", library)
        messages = torch.zeros(3, code.length(count), dtype=torch.uint8)
        left, total = torch.empty_like(values), torch.empty(count)
        for row in range(3):
            code.encode(values[row], messages[row], left[row])
        code.sum(messages, total)
        found.append((messages, left, total))
    assert all(torch.equal(a.nan_to_num(), b.nan_to_num()) for a, b in zip(*found, strict=True))


@pytest.mark.parametrize("count", [1, 17, 5000])
def test_native_and_torch_find_the_same_places(count, monkeypatch):
    values = normal(count)
    values[::11] = float("nan")
    places = indices_above(values, 0.5)
    monkeypatch.setattr(native, "library", lambda: None)
    assert torch.equal(places, indices_above(values, 0.5))


@pytest.mark.parametrize("count, least", [(1 << 20, 0), (1 << 20, 3), (300_001, 2)])
def test_the_largest_are_found_wherever_they_are(count, least):
    values = normal(count) if not least else torch.zeros(count)
    if least:
        values[-least * 1000 :] = torch.linspace(1, 2, least * 1000)  # no sample tells of them
    message = torch.empty(8 * 2000, dtype=torch.uint8)
    TopK(1999.5 / count).encode(values, message, None)
    found = message[:8000].view(torch.float32).abs().sort().values
    assert torch.equal(found, values.abs().topk(2000).values.flip(0))


# -- which, and what is wrong --------------------------------------------------------------------


def test_biases_norms_and_small_matrices_travel_dense():
    params = [torch.zeros(shape) for shape in ((64, 64), (64,), (4, 4), (70000,), ())]
    assert set(assign_compressors(BF16(), params)) == {0, 3}


def test_the_first_pattern_that_matches_a_name_counts():
    params = [torch.zeros(64, 64)] * 4
    names = ["embed.weight", "norm.weight", "head.weight", "head.other"]
    option = make_compressor({"embed.*": TopK(0.1), "norm.*": None, "*.weight": "int8"})
    found = assign_compressors(option, params, names)
    assert found == {0: TopK(0.1), 2: Int8()}
    with pytest.raises(UsageError, match=r"embd.*did you mean 'embed.weight'"):
        assign_compressors(make_compressor({"embd.weight": "int8"}), params, names)


@pytest.mark.parametrize(
    "option, said",
    [
        ("topk", "did you mean 'top_k'"),
        ("powersgd", "did you mean 'power_sgd'"),
        (TopK, "TopK"),
        (3, "choose|give one of"),
        ({"*": "int9"}, "did you mean 'int8'"),
        ({3: "int8"}, "patterns"),
        ({"*": {"*": "int8"}}, "patterns"),
    ],
)
def test_what_is_no_compressor_is_refused_with_the_nearest(option, said):
    with pytest.raises(UsageError, match=said):
        make_compressor(option)


@pytest.mark.parametrize(
    "kind, given",
    [
        *[
            (kind, share)
            for kind in (TopK, GTopK, RandomK, ScaleCom, DGC)
            for share in (0, -0.1, 1.5, "0.1", True)
        ],
        (QSGD, 0),
        (QSGD, 128),
        (PowerSGD, 0),
        (PowerSGD, 1.5),
        (Threshold, -1),
        (Int8, "up"),
    ],
)
def test_a_number_out_of_range_is_refused_with_the_range(kind, given):
    with pytest.raises(UsageError, match="give|choose"):
        kind(given)
