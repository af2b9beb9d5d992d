"""docs/choosing.md and the figures behind it: its cases are what the command recommends."""

import csv
import re
import runpy
import shlex
from pathlib import Path
from xml.etree import ElementTree

import pytest

pytest.importorskip("torch")

from mpitrain.cli import main  # noqa: E402
from mpitrain.cli.perfmodel import constants  # noqa: E402

DOCS = Path(__file__).resolve().parents[2] / "docs"
CASES = re.findall(
    r"^\| `(--profile [^`]*)` \| (?:`([^`]*)`|none) \| ?([\d.]*) \|$",
    (DOCS / "choosing.md").read_text(),
    re.MULTILINE,
)


def cells(page):
    """Return {first cell: the others} of the rows of a page's tables."""
    rows = [
        [cell.strip() for cell in line.strip("|").split("|")]
        for line in (DOCS / page).read_text().splitlines()
        if line.startswith("|")
    ]
    return {row[0]: row[1:] for row in rows}


@pytest.mark.long
@pytest.mark.parametrize("case", range(3), ids=["one node", "cluster", "shared network"])
def test_the_cases_of_the_page_are_what_the_command_recommends(case, capsys):
    arguments, option, speedup = CASES[case]
    assert main(["advise", *shlex.split(arguments)]) == 0
    *_, verdict, call = capsys.readouterr().out.splitlines()
    expected = f"optimizer, model, {option}" if option else "optimizer, model"
    assert call.strip() == f"mt.DistributedOptimizer({expected})"
    assert re.findall(r"\d+\.\d+", verdict) == ([speedup] if option else [])


def test_the_assumed_speeds_are_as_the_page_says():
    page = " ".join((DOCS / "choosing.md").read_text().split())
    speeds = dict(re.findall(r"`(\w+)` (\d+\.\d)", page))
    summing = {
        name: float(speed)
        for speed, names in re.findall(r"at (\d+\.\d) for ([^,.]*)", page)
        for name in re.findall(r"`(\w+)`", names)
    }
    for name, row in constants.COMPRESSORS.items():
        assert row.speed == float(speeds[name])
        assert row.sum_speed == summing.get(name, float("inf"))


def test_what_must_be_saved_is_as_the_page_says():
    told = {}
    for names, least in (
        (names, row[0])
        for names, row in cells("choosing.md").items()
        if len(row) == 1 and re.fullmatch(r"[\d., ]+", row[0])
    ):
        numbers = [float(number) for number in least.split(",")]
        words = re.findall("`(.*?)`", names)
        told |= dict(zip(words, numbers * (len(words) if len(numbers) == 1 else 1), strict=True))
    every = constants.SCHEDULES | constants.COMPRESSORS | constants.SYNCHRONIZERS
    assert len(told) > 10
    assert told == {name: every[name].min_speedup for name in told}


def measured_rows():
    return list(csv.DictReader((DOCS / "figures/methods.csv").read_text().splitlines()))


def test_the_conclusions_of_the_page_follow_from_the_measured_rows():
    loss = {row["method"]: float(row["loss"]) for row in measured_rows()}
    sent = {row["method"]: float(row["percent_of_dense_bytes"]) for row in measured_rows()}
    noise = 0.1
    for method in "int8", "int4", "one_bit_adam(start=40)":
        assert abs(loss[method] - loss["dense"]) < noise
    assert abs(loss["fast_sgd"] - loss["top_k"]) < noise
    assert sent["fast_sgd"] <= sent["top_k"] / 4
    for method in filter(re.compile("random_k|dgc|lasg").search, loss):
        assert any(loss[other] < loss[method] and sent[other] < sent[method] for other in loss)


def test_the_committed_picture_labels_the_measured_rows():
    pytest.importorskip("matplotlib")
    figure = runpy.run_path(str(DOCS / "figures/methods.py"))["draw"]()
    labels = [label.get_text() for label in figure.axes[0].texts]
    assert len(set(", ".join(labels).split(", "))) == len(measured_rows())
    assert set(labels) <= set(ElementTree.parse(DOCS / "figures/methods.svg").getroot().itertext())
