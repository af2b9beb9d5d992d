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

DOCS = Path(__file__).resolve().parents[2] / "docs"
CASES = re.findall(
    r"^\| `(--profile [^`]*)` \| (?:`([^`]*)`|none) \| ?([\d.]*) \|$",
    (DOCS / "choosing.md").read_text(),
    re.MULTILINE,
)


@pytest.mark.long
@pytest.mark.parametrize("case", range(3), ids=["one node", "cluster", "shared network"])
def test_the_cases_of_the_page_are_what_the_command_recommends(case, capsys):
    arguments, option, speedup = CASES[case]
    assert main(["advise", *shlex.split(arguments), "--methods=common"]) == 0
    answer = capsys.readouterr().out.split("\n\n")[0]
    assert (option or "keep the defaults") in answer
    assert re.findall(r"([\d.]+) times", answer) == ([speedup] if option else [])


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
