"""The benchmark's own arithmetic: intervals, bounds, patterns, sizes, and what it prints."""

import csv
import io
import json
from math import comb
from types import SimpleNamespace

import numpy as np
import pytest

from mpitrain.cli.bench import limits, options, pattern, report
from mpitrain.cli.bench.main import main
from mpitrain.cli.common import statistics
from mpitrain.cli.common.args import parse_sizes
from mpitrain.errors import UsageError


def test_the_interval_of_30_samples_is_that_of_the_tables():
    assert statistics.interval(list(range(1, 31))) == (10, 21)  # Conover, table A3, n = 30


@pytest.mark.parametrize("count", [6, 7, 15, 30, 31, 100])
def test_the_interval_holds_the_median_in_95_of_100_cases_and_no_narrower_one_does(count):
    low, high = statistics.interval(list(range(count)))

    def inside(lo, hi):  # of a fair coin: fewer than lo + 1 or more than hi heads miss the median
        return sum(comb(count, heads) for heads in range(lo + 1, hi + 1)) / 2**count

    assert low + high == count - 1
    assert inside(low, high) >= 0.95 > inside(low + 1, high - 1)


def test_median_and_quartiles_are_numpys():
    for count in (1, 2, 5, 30):
        values = list(np.random.default_rng(count).random(count))
        assert statistics.median(values) == pytest.approx(np.median(values))
        assert statistics.quartiles(values) == pytest.approx(np.quantile(values, [0.25, 0.75]))


def test_paired_ratios_cancel_what_both_suffer():
    drift = np.linspace(1, 5, 30)
    assert statistics.interval(statistics.ratios(list(2 * drift), list(drift))) == (2, 2)


def test_spaces_may_follow_commas():
    chosen = options.parse(["all_reduce", "--sizes", "1K, 2K", "--algorithms", "ring, tree"])
    assert (chosen.sizes, chosen.algorithms) == ([1024, 2048], ["ring", "tree"])


def test_sizes_reach_the_last_one_whatever_the_step():
    assert parse_sizes("8..64M")[:3] == [8, 32, 128]
    assert parse_sizes("8..64M")[-1] == 64 << 20
    assert parse_sizes("1K..4K:2") == [1024, 2048, 4096]
    assert parse_sizes("1K,3,2M") == [1024, 3, 2 << 20]


@pytest.mark.parametrize("text", ["", "0", "8..", "4..2", "8x", "8..64:1", "1.5K", "-4"])
def test_a_wrong_size_is_refused(text):
    with pytest.raises(UsageError):
        parse_sizes(text)


@pytest.mark.parametrize(
    "words, said",
    [
        (["all_redcue"], "all_reduce"),
        (["all_reduce", "--algorithms", "rnig"], "ring"),
        (["all_reduce", "--formt", "csv"], "--format"),
        (["all_reduce", "--peers", "glo"], "gloo"),
        (["all_reduce", "--baseline", "nowhere.json"], "nowhere.json"),
        (["all_reduce", "--baseline", __file__], "not what --format json prints"),
        (["all_reduce", "--device", "gpus"], "gpu"),
        (["p2p", "--device", "gpu"], "host memory"),
        (["all_reduce", "--dtype", "float8"], "float"),
        (["all_reduce", "-n"], "number of ranks"),
    ],
)
def test_a_mistake_is_named_before_ranks_are_started(words, said):
    with pytest.raises(UsageError, match=said):
        main(words)


def test_the_bound_is_the_dearer_of_copying_and_crossing():
    M = 64 << 20
    assert limits.bound("all_reduce", M, 2, 1, {"copy": 10e9, "cross": 1e12}) == M / 10e9
    assert limits.bound("all_reduce", M, 2, 1, {"copy": 1e12, "cross": 10e9}) == 0.5 * M / 10e9
    assert limits.bound("all_reduce", M, 4, 1, {"copy": 1e12, "cross": 10e9}) == 0.75 * M / 10e9
    on_nodes = limits.bound("all_reduce", M, 4, 2, {"copy": 1e12, "cross": 1e12, "wire": 1e9})
    assert on_nodes == M / 1e9  # 2 (m-1)/m of the message on a node's link


def expected_by_numpy(collective, rank, size, count):
    """The results for `rank`, from all ranks' inputs laid out in one array."""
    rows = np.stack([pattern.values(r, size, 0, count) for r in range(size)]).astype(float)
    bounds = np.linspace(0, count, size + 1).astype(int)
    return {
        "total": rows.sum(0),
        "of_rank": rows[0],
        "gathered": np.concatenate([rows[r, bounds[r] : bounds[r + 1]] for r in range(size)]),
        "exchanged": rows.reshape(size, size, -1)[:, rank].reshape(-1),
    }[collective], bounds


@pytest.mark.parametrize("size", [2, 3, 5, 20])
def test_what_must_come_out_is_what_numpy_makes_of_all_inputs(size):
    count = 12 * size
    for rank in range(size):
        for name in ("total", "of_rank", "gathered", "exchanged"):
            result, bounds = expected_by_numpy(name, rank, size, count)
            expected = {
                "total": lambda: pattern.total(size),
                "of_rank": lambda: pattern.of_rank(0, size),
                "gathered": lambda b=bounds: pattern.gathered(list(b)),
                "exchanged": lambda r=rank: pattern.exchanged(r, size, 12),
            }[name]()
            assert pattern.wrong(result, expected) == (0, None), name


@pytest.mark.long
def test_one_wrong_element_is_found_and_named():
    x = pattern.total(3)(0, 2_500_000)
    x[2_100_000] += 1
    assert pattern.wrong(x, pattern.total(3)) == (1, 2_100_000)


def test_an_untouched_buffer_does_not_pass_for_a_result():
    for size in (2, 3, 16, 40):
        x = np.zeros(1000)
        pattern.fill(x, 0, size)
        assert pattern.wrong(x, pattern.total(size))[0] > 500


RANKS = SimpleNamespace(size=4, node_count=1)


def measured():
    task = SimpleNamespace(nbytes=1 << 20, count=1 << 18, collective="all_reduce")
    return task, ["auto", "mpi"], {"copy": 1 << 20}


def sheet(before=None):
    made = report.Sheet(
        "all_reduce", "float32", {"when": "today", "where": "here", "how": "so"}, before or {}
    )
    comm = SimpleNamespace(size=4, node_count=1)
    task = SimpleNamespace(nbytes=1 << 20, count=1 << 18, collective="all_reduce")
    samples = {"auto": [1e-3] * 7, "mpi": [2e-3] * 7, "copy": [1e-4] * 7, "cross": [1e-6] * 7}
    made.add(comm, task, ["auto", "mpi"], samples, {"copy": 1 << 20, "cross": 1 << 18})
    return made


def test_bandwidths_and_ratios_follow_nccl_tests():
    auto, mpi = sheet().rows
    assert auto.algbw == pytest.approx((1 << 20) / 1e-3)
    assert auto.busbw == pytest.approx(1.5 * auto.algbw)
    assert (auto.ratio, auto.reference, mpi.ratio) == (0.5, "mpi", 1)
    assert auto.bound == pytest.approx(1e-4)
    assert auto.bound_part == pytest.approx(0.1)


def test_the_ratio_is_to_the_peer_that_is_faster_at_each_size(capsys):
    made = report.Sheet("all_reduce", "float32", {"when": "", "where": "", "how": ""}, {})
    for nbytes, mpi, gloo in [(1024, 8.0, 16.0), (4096, 4.0, 0.5)]:
        task = SimpleNamespace(nbytes=nbytes, count=nbytes // 4, collective="all_reduce")
        samples = {"auto": [1.0], "mpi": [mpi], "gloo": [gloo], "copy": [1e-4]}
        made.add(RANKS, task, ["auto", "mpi", "gloo"], samples, {"copy": nbytes})
    assert [row.peer_ratio for row in made.rows] == [0.125, None, None, 2.0, None, None]
    report.Table(made).end()
    assert "faster peer's: 1K 0.12, 4K 2.00; geometric mean 0.50\n" in capsys.readouterr().out


def test_a_bound_that_was_beaten_is_none(capsys):
    """The gauge was slow once, beside a call that was not: in most rounds nothing is wrong."""
    made, (task, names, gauged) = sheet(), measured()
    samples = {"auto": [1e-3] * 7, "mpi": [2e-3] * 7, "copy": [9e-2, *[9e-4] * 6]}
    assert made.add(RANKS, task, names, samples, gauged)[0].bound_part == pytest.approx(0.9)
    samples["copy"] = [1.1e-3] * 7
    assert {row.bound for row in made.add(RANKS, task, names, samples, gauged, "far")} == {None}
    printer = report.Table(made)
    printer.add(made.rows[-2:])
    printer.end()
    shown = capsys.readouterr().out
    assert shown.count("failed") == 3 and shown.count(" far") == 2


@pytest.mark.parametrize("name", list(report.FORMATS))
def test_every_format_prints_every_row(name, capsys):
    made = sheet()
    printer = report.FORMATS[name](made)
    printer.add(made.rows)
    printer.end()
    shown = capsys.readouterr().out
    assert "auto" in shown and "mpi" in shown and "1000" in shown or name in ("csv", "json")


def test_json_is_a_baseline_for_the_next_run(capsys, tmp_path):
    printer = report.Json(sheet())
    printer.end()
    path = tmp_path / "before.json"
    path.write_text(capsys.readouterr().out)
    assert report.baseline(path) == {(1 << 20, "auto"): 1e-3, (1 << 20, "mpi"): 2e-3}
    assert [row.before for row in sheet(report.baseline(path)).rows] == [1e-3, 2e-3]
    path.write_text(json.dumps({"rows": [{}]}))
    with pytest.raises(UsageError, match="baseline"):
        report.baseline(path)


def test_csv_is_read_back_as_it_was(capsys):
    made = sheet()
    printer = report.Csv(made)
    printer.add(made.rows)
    rows = list(csv.DictReader(io.StringIO(capsys.readouterr().out)))
    assert [(row["name"], float(row["seconds"])) for row in rows] == [("auto", 1e-3), ("mpi", 2e-3)]
