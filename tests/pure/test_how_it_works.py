"""The method that the page "How it works" adds: one file and one row, as it stands there."""

import importlib.util
import re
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
def int16(tmp_path, monkeypatch):
    """Return the example's class, in the table as the page has it."""
    source, row = re.findall("```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    file = tmp_path / "int16.py"
    file.write_text(source)
    spec = importlib.util.spec_from_file_location("int16", file)
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(__import__("sys").modules, "int16", module)
    spec.loader.exec_module(module)
    word, kind = re.search(r'"(\w+)": (\w+),', row).groups()
    monkeypatch.setitem(compressors.TABLE, word, getattr(module, kind))
    return getattr(module, kind)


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
    names = re.findall(r"(?:^ {6}|`)(?!mpitrain/)([a-z]+/[\w/.]*)", PAGE.read_text(), re.MULTILINE)
    assert len(names) > 15
    for name in names:
        assert (Path(mt.__file__).parent / name).exists(), name
