"""Deadlines are on the clock that leaves out suspensions."""

import re
from pathlib import Path

import mpitrain
from mpitrain.utils import run_clock


def test_short_gaps_count_whole_and_long_ones_as_two_seconds(monkeypatch):
    monkeypatch.setattr(run_clock, "_state", (0.0, 0.0))
    real, found = [0.0], []
    monkeypatch.setattr(run_clock, "monotonic", lambda: real[0])
    for gap in (1, 2, 3600, 0.5, 60, 1):
        real[0] += gap
        found.append(run_clock.now())
    assert found == [1, 3, 5, 5.5, 7.5, 8.5]


def test_no_deadline_is_on_a_clock_that_runs_during_a_suspension():
    package = Path(mpitrain.__file__).parent
    assert not [
        f"{path.relative_to(package)}: {line.strip()}"
        for path in package.rglob("*.py")
        if path.parent.name != "bench"  # a suspension spoils a measurement anyway
        for line in path.read_text().splitlines()
        if re.search(r"deadline|_until\b", line) and re.search(r"monotonic\(|time\.time\(", line)
    ]
