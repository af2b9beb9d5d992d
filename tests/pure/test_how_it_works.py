"""The page "How it works", and the compressor that it refers to."""

import re
import runpy
from pathlib import Path

import pytest
import torch
from methods import network, trained

import mpitrain as mt
from mpitrain import compressors
from mpitrain.cli.common import method_spec

PAGE = Path(__file__).resolve().parents[2] / "docs" / "how-it-works.md"
network(0)  # drawn before there are threads


@pytest.fixture
def int16(monkeypatch):
    """Return the example's class, which also gets a name in the table."""
    kind = runpy.run_path(str(PAGE.parents[1] / "jobs/examples/custom_compressor.py"))["Int16"]
    monkeypatch.setitem(compressors.TABLE, "int16", kind)
    return kind


@pytest.mark.long
@pytest.mark.parametrize("schedule", ["at_end", "wait_free", "priority"])
def test_the_example_trains_and_sends_half(int16, schedule):
    assert method_spec.options("int16") == {"compressor": int16()}
    plain = trained(3, 8, schedule=schedule)
    found = trained(3, 8, schedule=schedule, compressor="int16")
    assert all(torch.equal(each[0], found[0][0]) for each in found)
    assert 0 < (found[0][0] - plain[0][0]).abs().max() < 1e-3
    traffic = found[0][1].traffic
    assert 0.1 < traffic.sent / traffic.dense < 0.5  # these gradients have 64 bits


def test_what_is_not_finite_reaches_all_ranks(int16):
    def spoil(step, net, opt):
        if step == 1 and opt.comm.rank == 1:
            net[0].weight.data[0, 0] = float("nan")

    found = trained(2, 3, between=spoil, compressor="int16")
    assert all(torch.isnan(each[0]).any() for each in found)


def test_the_files_that_the_page_names_are_there():
    names = re.findall(r"(?:  |`)(?!mpitrain/)([a-z]+/[\w/.]*)", PAGE.read_text())
    assert len(names) > 15
    for name in names:
        assert (Path(mt.__file__).parent / name).exists(), name


def test_the_functions_that_the_page_names_are_in_their_files():
    places = re.findall(r"`([\w.]+)` in `([a-z]+/[\w/.]+)`", PAGE.read_text())
    assert len(places) > 5
    for function, name in places:
        source = (Path(mt.__file__).parent / name).read_text()
        for part in function.split("."):
            assert re.search(rf"(class|def) {part}\b", source), (function, name)
