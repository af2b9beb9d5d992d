"""The profiles of sites hold what these systems accept."""

import re
from pathlib import Path

import pytest

from mpitrain.cli.submit import plan, toml
from mpitrain.errors import UsageError

SITES = Path(__file__).resolve().parents[3] / "jobs" / "sites"
RUN = plan.Run("a", ["train.py"])


def site(name):
    return plan.made(plan.Site, toml.read(SITES / f"{name}.toml"), name)


def queue(name, nodes, run=RUN):
    """Return the queues that a script for so many nodes asks for."""
    lines = plan.values(run, site(name), name, nodes, "60")[1]["directives"]
    return [line.removeprefix("-q ") for line in lines if line.startswith("-q")]


def test_no_profile_asks_for_the_sm_that_open_mpi_3_and_4_abort_at():
    """There it is a name that was given up, and fails on purpose; 5 knows vader, too."""
    asked = re.findall(
        r"OMPI_MCA_btl = \"(.*)\"", "".join(path.read_text() for path in SITES.glob("*.toml"))
    )
    assert asked and not any("sm" in names.split(",") for names in asked)


@pytest.mark.parametrize("nodes, expected", [(1, "preemptable"), (9, "preemptable"), (10, "prod")])
def test_polaris_takes_small_jobs_into_another_queue_than_large_ones(nodes, expected):
    assert queue("polaris", nodes) == [expected]


def test_a_queue_that_the_user_names_is_the_only_one():
    assert queue("polaris", 2, plan.Run("a", ["train.py"], directives=["-q debug"])) == ["debug"]


def test_a_queue_without_a_number_of_nodes_is_refused():
    wrong = plan.Site("", "", False, "pbs", 1, 1, queues={"large": "prod"})
    with pytest.raises(UsageError, match="least number of nodes"):
        plan.values(RUN, wrong, "mine", 2, "60")
