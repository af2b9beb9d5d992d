"""`mpitrain bench hsdp`. The FSDP2 examples run in recipe_cases.py."""

import pytest
from launched import in_turn

pytestmark = [pytest.mark.long, pytest.mark.frameworks]
BENCH = "bench hsdp --methods=int8,diloco(every=2) --shards=1 --layers=1 --steps=1 --rounds=1"
OPTIONS = {"memory": "--memory --width=1024", "time": "--width=512"}
PROGRAM = "from mpitrain.cli import main; assert main('{} {}'.split()) == 0"


@pytest.fixture(scope="module")
def table(shell, tmp_path_factory):
    folder = tmp_path_factory.mktemp("bench")
    launch = in_turn(2, {x: PROGRAM.format(BENCH, OPTIONS[x]) for x in OPTIONS}, folder, shell)

    def read(name):
        launch.check(name)
        lines = (folder / name / "output.0").read_text().splitlines()
        return {line.split()[0]: line.split()[1:] for line in lines if line}

    return read


def test_the_benchmark_sees_the_two_copies_of_diloco(table):
    rows = table("memory")
    assert float(rows["diloco(every=2)"][0]) > float(rows["no_exchange"][0]) + 1


def test_the_benchmark_counts_the_bytes_of_each_method(table):
    rows, dense = table("time"), 4 * 512 * 513 / 1e6
    assert float(rows["int8"][-2]) == pytest.approx(dense / 4, abs=0.02)
    assert float(rows["diloco(every=2)"][-2]) == pytest.approx(dense / 2, abs=0.01)
