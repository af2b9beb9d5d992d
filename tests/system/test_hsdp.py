"""The program of docs/fsdp.md, and `mpitrain bench hsdp`."""

import re
from pathlib import Path

import pytest
from launched import mpitrain

pytestmark = [pytest.mark.long, pytest.mark.frameworks]
PAGE = Path(__file__).resolve().parents[2] / "docs" / "fsdp.md"


def test_the_program_of_the_manual_trains_and_saves(run_launch, tmp_path):
    program = re.search("```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
    (tmp_path / "train.py").write_text(program.replace("runs/hsdp", str(tmp_path / "out")))
    ended = run_launch(4, [str(tmp_path / "train.py")])
    assert ended.code == 0, ended
    assert (tmp_path / "out" / "step-00000040.h5").exists()


def bench(environ, *options):
    sizes = "--shards=1", "--layers=1", "--width=512", "--steps=1", "--rounds=1"
    methods = "--methods=int8,diloco(every=2)"
    ended = mpitrain("bench", "hsdp", "-n", 2, methods, *sizes, *options, environ=environ, code=0)
    return {line.split()[0]: line.split()[1:] for line in ended.stdout.splitlines() if line}


def test_the_benchmark_counts_the_bytes_of_each_method(environ):
    rows, dense = bench(environ), 4 * 512 * 513 / 1e6
    assert float(rows["int8"][-2]) == pytest.approx(dense / 4, abs=0.02)
    assert float(rows["diloco(every=2)"][-2]) == pytest.approx(dense / 2, abs=0.01)


def test_the_benchmark_sees_the_two_copies_of_diloco(environ):
    rows = bench(environ, "--memory", "--width=1024")
    assert float(rows["diloco(every=2)"][0]) > float(rows["no_exchange"][0]) + 1
