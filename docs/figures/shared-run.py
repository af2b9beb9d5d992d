"""The picture of `mpitrain report` for a run of four local jobs, from shared-run.csv.

The rows are the verdicts of tests/slurm/programs/shared.py, with each job named for what happened
to it. A delta that was left out has 0 samples.
"""

import csv
from pathlib import Path
from typing import Any

from matplotlib import pyplot

from mpitrain.cli.reports import shared_run


def draw() -> Any:
    """Return the figure."""
    jobs = shared_run.Jobs()
    for row in csv.DictReader(Path(__file__).with_suffix(".csv").read_text().splitlines()):
        jobs.setdefault(row["job"], {})[int(row["round"])] = int(row["samples"])
    return shared_run.draw(jobs, pyplot)
