"""The page on collective algorithms and the commands that show the table."""

import pytest

from mpitrain import cli
from mpitrain.cli.describe import prove
from mpitrain.cli.describe.page import docstring
from mpitrain.collectives import TABLE
from mpitrain.collectives.algorithm import Algorithm

ROWS = [row for rows in TABLE.values() for row in rows.values()]


def test_the_page_has_a_line_in_the_overview_and_a_drawing_for_every_row(capsys):
    assert cli.main(["draw", "--docs"]) == 0
    overview, *sections = capsys.readouterr().out.split("\n### ")
    drawn = {section.partition("\n")[0] for section in sections if "```" in section}
    assert drawn == {f"{row.collective} {row.name}" for row in ROWS}
    assert all(f"| {row.collective} | {row.name} |" in overview for row in ROWS)
    assert "| all_reduce | ring | 6, 1.5 M |" in overview  # 2 (P - 1) rounds of M / P bytes


@pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row.collective}-{row.name}")
def test_every_row_says_what_it_does_what_it_costs_and_whence_it_is(row):
    about, cost, source = docstring(row)
    assert about.endswith(".") and "alpha" in cost and source
    assert not source.startswith("as ")


@pytest.mark.parametrize(
    "words, shown",
    [
        (["draw", "all_reduce", "ring", "-n", "3"], "round 3"),
        (["draw", "reduce_scatter", "hierarchical", "-n", "3", "--nodes", "0,0,1"], "same number"),
        (["prove", "broadcast", "-n", "5"], "broadcast tree, 5 ranks: proved"),
        (["simulate", "all_gather", "-n", "4", "--sizes", "1M"], "*"),
    ],
)
def test_the_commands_show_it(words, shown, capsys):
    assert cli.main(words) == 0
    assert shown in capsys.readouterr().out


def test_what_is_refuted_is_said_and_makes_the_command_fail(capsys, monkeypatch):
    ring = TABLE["all_reduce"]["ring"]
    wrong = Algorithm(
        "ring", "all_reduce", TABLE["reduce_scatter"]["ring"].program, ring.cut, ring.price
    )
    monkeypatch.setitem(TABLE["all_reduce"], "ring", wrong)
    assert prove.main(["all_reduce", "ring", "-n", "3"]) == 1
    assert "REFUTED" in capsys.readouterr().out


@pytest.mark.parametrize(
    "words",
    [
        ["draw", "all_redcue"],
        ["prove", "all", "-n", "x"],
        ["simulate", "reduce", "--nodes", "0,1"],
        ["draw", "-n", "0"],
    ],
)
def test_a_mistake_ends_with_code_2(words, capsys):
    assert cli.main(words) == 2
    assert "mpitrain:" in capsys.readouterr().err
