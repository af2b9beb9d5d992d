"""`mpitrain bench data` reports every contender, checks what they read, and cleans up."""

import re

import h5py
import numpy
import pytest
import torch

from mpitrain.cli.bench import data
from mpitrain.cli.bench.main import main
from mpitrain.errors import Error, UsageError

SMALL = ["data", "--samples=40", "--side=4", "--batch-size=8", "--workers=0", "--rounds=2"]


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(data, "SECONDS", 0)
    monkeypatch.setattr(data, "DISTINCT", 8)
    monkeypatch.setattr(torch, "set_num_threads", lambda count: None)


@pytest.mark.long
def test_it_prints_four_rows_for_each_file_and_two_peaks(tmp_path, capsys):
    assert main([*SMALL, "--chunks=8,auto", f"--directory={tmp_path}"]) == 0
    text = capsys.readouterr().out
    assert len(re.findall(r"(h5py|HDF5Dataset), (full|chunk) shuffle +\d+ +\d", text)) == 8
    assert text.count("MB for a file of") == 2 and not list(tmp_path.iterdir())


def test_the_file_repeats_its_first_images(tmp_path):
    images = data.write_file(tmp_path / "a.h5", 40, 4, "3")
    with h5py.File(tmp_path / "a.h5") as file:
        assert len(images) == 9 and (file["images"][:] == images[numpy.arange(40) % 9]).all()


def test_wrong_samples_are_not_timed(tmp_path):
    images = data.write_file(tmp_path / "a.h5", 40, 4, "8")
    with pytest.raises(Error, match="wrong images"):
        data.measure_speeds(tmp_path / "a.h5", images + 1, data.check([*SMALL, "--chunks=8"]))


@pytest.mark.parametrize(
    "option, message",
    [
        ("--chunks=0", "--chunks '0': give auto"),
        ("--samples=5", "--samples=5: give at least 16"),
        ("--workers=-1", "--workers=-1: give at least 0"),
        ("--directory=missing", "'missing': give a folder"),
    ],
)
def test_bad_options_are_refused(option, message):
    with pytest.raises(UsageError, match=message):
        main(["data", option])
