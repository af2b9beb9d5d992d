"""`mpitrain bench hsdp`. The program of docs/fsdp.md runs in recipe_cases.py."""

import pytest
from launched import mpitrain

pytestmark = [pytest.mark.long, pytest.mark.frameworks]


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
