"""docs/choosing.md and the figures behind it: the page says what they show."""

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
PAGE = " ".join((DOCS / "choosing.md").read_text().split())


def test_the_calculated_shares_of_the_page_are_what_its_command_prints(capsys):
    command = re.search(r"mpitrain (advise --ddp [^`]*)```", PAGE)[1]
    assert main(shlex.split(command)) == 0
    header, *rows = capsys.readouterr().out.split("\n\n")[-2].splitlines()
    end = header.index("MB off a node") + len("MB off a node")
    dense, *compressed = (float(row[:end].split()[-1]) for row in rows)
    shares = " | ".join(f"{sent / dense:.2f}" for sent in compressed)
    assert f"NCCL's ring | {shares} |" in PAGE


def test_the_page_names_the_speedups_that_a_recommendation_needs():
    int8, int4, lean = (constants.METHODS[x].min_speedup for x in ("int8", "int4", "lean_diloco"))
    assert int8 < int4 < lean and f"`int4` {int4} times" in PAGE
    assert f"`int8` must be {int8} times" in PAGE and f"`lean_diloco` at least {lean} times" in PAGE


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
