"""Fail if a test that is not marked `rare` is in no suite of CI: python tests/selection.py

It collects the tests, and applies the paths, markers and ranks of each suite of plans.py to them.
"""

import io
import os
import re
import sys
from collections import defaultdict
from contextlib import redirect_stdout
from pathlib import Path
from typing import NamedTuple

import plans
import pytest

CI_SUITES = [suite for stage in plans.TEST + plans.CI for suite in stage.suites]
QUICK = {  # what conftest.py selects for the commands without a path
    "pytest": ("tests/pure", "tests/system", "tests/test_architecture.py"),
    "mpirun": ("tests/mpi", "tests/gpu/mpi"),
}
TRANSPORT = re.compile(r"by_(gates|pointers|mapping|nccl)|through_host_memory")


class Case(NamedTuple):
    name: str  # pytest's node id
    markers: set
    min_size: int = 1


def selects(suite, case):
    paths = QUICK.get(suite.name) or tuple(re.findall(r"tests/\S+", suite.command.line))
    ignored = tuple(re.findall(r"--ignore=(\S+)", suite.command.line))
    expression = suite.markers or ("not long" if suite.name in QUICK else "not nothing")
    return (
        case.name.startswith(paths)
        and not case.name.startswith(ignored)
        and case.min_size <= suite.command.ranks
        and eval(expression, {}, defaultdict(bool, dict.fromkeys(case.markers, True)))
    )


def find_unselected(cases, suites=CI_SUITES):
    """Return the names of the cases that no suite runs. A GPU test needs only one transport."""
    is_run, is_needed = defaultdict(bool), defaultdict(bool)
    for case in cases:
        name = TRANSPORT.sub("TRANSPORT", case.name)
        is_run[name] |= any(selects(suite, case) for suite in suites)
        is_needed[name] |= "rare" not in case.markers
    return [name for name in is_run if is_needed[name] and not is_run[name]]


class Collector:
    """A pytest plugin that keeps every test, also those that a conftest.py removes later."""

    def __init__(self):
        self.items = []

    def pytest_itemcollected(self, item):
        self.items.append(item)

    def cases(self):
        for item in self.items:
            sizes = [mark.kwargs.get("min_size", 1) for mark in item.iter_markers("mpi")]
            markers = {mark.name for mark in item.iter_markers()}
            yield Case(item.nodeid, markers, max(sizes, default=1))


def main():
    os.chdir(plans.ROOT)
    folders = {path.parts[1] for path in Path("tests").rglob("test_*.py")}
    paths, collector = [f"tests/{name}" for name in sorted(folders)], Collector()
    with redirect_stdout(io.StringIO()) as output:
        code = pytest.main(["--collect-only", "-qq", *paths], plugins=[collector])
    if code:
        sys.exit(f"{output.getvalue()}the tests could not be collected")
    if names := find_unselected(collector.cases()):
        remedy = "give each a marker that a suite in tests/plans.py selects, or mark it rare"
        sys.exit("\n".join([*names, f"{len(names)} tests are in no suite of CI: {remedy}"]))


if __name__ == "__main__":
    main()
