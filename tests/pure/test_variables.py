"""docs/variables.md and the code name the same variables, with the same defaults and choices."""

import re
import sys
import types
from pathlib import Path

import pytest

from mpitrain import config
from mpitrain.runtime import launch

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "variables.md").read_text()


def rows(title):
    """Return the cells of each row of the table below a title."""
    part = PAGE.partition(f"## {title}\n")[2].partition("\n## ")[0]
    lines = [line for line in part.splitlines() if line.startswith("| `")]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]


def names(cells):
    return set(re.findall(r"`([A-Z][A-Z0-9_]+)`", " ".join(cells)))


MINE = {row[0].strip("`"): row for row in rows("Settings")}
LAUNCHERS = names(row[0] for row in rows("Set by the launcher"))


def named_in_code():
    """Return every MPITRAIN_ variable that the product names: the package, native/, templates."""
    sources = [
        path
        for pattern in ("mpitrain/**/*.py", "native/*.[ch]", "jobs/**/*.j2")
        for path in ROOT.glob(pattern)
    ]
    return set().union(
        *(re.findall(r"MPITRAIN_[A-Z]+(?:_[A-Z]+)*", path.read_text()) for path in sources)
    )


class Asked(dict):
    """An empty environment that notes what it is asked for."""

    def __init__(self):
        super().__init__()
        self.names = set()

    def get(self, name, default=None):
        self.names.add(name)
        return default

    def __contains__(self, name):
        self.names.add(name)
        return False


def asked():
    """Return every variable that reading the environment asks for."""
    variables = Asked()
    for read in (
        config.environment,
        launch.identity,
        launch.allocation,
        launch.job_end,
        launch.batch_job,
        launch.launched,
        launch.on_terminal,
    ):
        read(variables)
    return variables.names


def test_the_page_has_every_variable_of_mpitrain_and_no_other():
    assert set(MINE) | set(LAUNCHERS) == named_in_code() and not set(MINE) & set(LAUNCHERS)


def test_the_page_names_whatever_the_environment_is_asked_for():
    found = asked()
    assert len(found) > 20
    assert found <= names([PAGE]).union(*launch.LAUNCHERS.values())


def test_the_page_names_what_the_build_reads():
    found = re.findall(r'environ(?:\.get\(|\[)"(\w+)"', (ROOT / "native" / "build.py").read_text())
    assert {"CC", "NVCC"} <= set(found) <= names([PAGE])


def test_the_launchers_of_the_page_are_those_of_the_code():
    listed = re.search(r"(?s)from the variables of (.*?), in that order", PAGE)[1]
    assert re.split(r",\s|\sor\s", listed) == list(launch.LAUNCHERS)


@pytest.mark.parametrize(
    "name",
    [
        name
        for name, row in MINE.items()
        if row[1].startswith("`") and name != "MPITRAIN_THREAD_LEVEL"
    ],
)  # see the next test
def test_a_default_of_the_page_is_what_counts_where_nothing_is_set(name):
    default = MINE[name][1].strip("`")
    assert config.environment({name: default}) == config.environment({})
    assert config.environment({name: "7" if default.isdigit() else "python"}) != config.environment(
        {}
    )


def test_the_thread_level_of_the_page_is_what_mpi_is_asked_for(monkeypatch):
    calls = []
    mpi4py = types.ModuleType("mpi4py")
    mpi4py.rc = types.SimpleNamespace(errors="default")
    mpi4py.MPI = types.SimpleNamespace(Is_initialized=lambda: False, get_vendor=lambda: ("", ()))
    monkeypatch.setattr(
        launch.mpi_lifecycle, "initialize", lambda _, level, *__: calls.append(level)
    )
    monkeypatch.setitem(sys.modules, "mpi4py", mpi4py)
    monkeypatch.delitem(sys.modules, "mpi4py.MPI", raising=False)
    monkeypatch.setattr(launch, "_finalizes", False)
    monkeypatch.setattr(launch, "watch_forks", lambda: None)
    launch.load_mpi({})
    launch.load_mpi({"MPITRAIN_THREAD_LEVEL": "single"})
    assert calls == [MINE["MPITRAIN_THREAD_LEVEL"][1].strip("`"), "single"]


@pytest.mark.parametrize(
    "name, known",
    [
        ("MPITRAIN_EXECUTOR", {"auto", "native", "python"}),
        ("MPITRAIN_THREAD_LEVEL", set(launch.THREAD_LEVELS)),
    ],
)
def test_the_choices_of_the_page_are_those_that_are_taken(name, known):
    assert set(re.findall(r"`(\w+)`", MINE[name][2])) == known


@pytest.mark.parametrize("name", ["MPITRAIN_TIMEOUT", "MPITRAIN_WARN_AFTER", "MPITRAIN_EXECUTOR"])
def test_an_unusable_value_is_refused_by_name(name):
    for value in ("no", "-1", ""):
        with pytest.raises(config.UsageError, match=f"{name}='{value}'"):
            config.environment({name: value})
