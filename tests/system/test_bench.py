"""`mpitrain bench` and `mpitrain tune` as a user calls them; Open MPI obeys the exported rules."""

import json
import shlex

import pytest
from launched import PROGRAMS, mpitrain

from mpitrain.cli.launcher.command import find_mpi
from mpitrain.comm import table


@pytest.mark.long
def test_bench_starts_its_own_ranks_and_prints_what_it_measured(environ):
    ended = mpitrain(
        *shlex.split("bench all_reduce -n 2 --sizes 1K --pairs 6 --algorithms auto,mapped,ring"),
        *shlex.split("--peers library --format json"),
        environ=environ,
        code=0,
    )
    printed = json.loads(ended.stdout)
    assert [row["name"] for row in printed["rows"]] == ["auto", "mapped", "ring", "library", "mpi"]
    assert all(row["low"] <= row["seconds"] <= row["high"] for row in printed["rows"])
    assert all(row["ratio_low"] <= row["ratio"] <= row["ratio_high"] for row in printed["rows"])
    assert "2 ranks on 1 node" in printed["measured"]["where"]


@pytest.mark.parametrize(
    "words, said",
    [
        (("bench", "all_reduce", "--sizes", "1Q"), "1Q"),
        (("bench", "all_reduec"), "all_reduce"),
        (("tune", "--pairs", "2"), "--pairs=2"),
    ],
)
def test_a_mistake_costs_no_start_of_ranks(environ, words, said):
    ended = mpitrain(*words, environ=environ, code=2)
    assert said in ended.stderr and ended.stdout == ""


@pytest.mark.rare
def test_plot_writes_a_picture(environ, tmp_path):
    mpitrain(
        *shlex.split("bench broadcast -n 2 --sizes 1K,4K --pairs 2 --plot"),
        tmp_path / "p.png",
        environ=environ,
        code=0,
    )
    assert (tmp_path / "p.png").read_bytes().startswith(b"\x89PNG")


def test_plot_without_matplotlib_says_what_to_install(environ, tmp_path):
    (tmp_path / "matplotlib.py").write_text("raise ImportError")
    environ = {**environ, "PYTHONPATH": str(tmp_path)}
    ended = mpitrain("bench", "broadcast", "-n", "2", "--plot", tmp_path / "p.png", environ=environ)
    assert (ended.returncode, "pip install matplotlib" in ended.stderr) == (2, True)


@pytest.mark.rare
def test_tune_writes_a_table_that_the_next_run_finds(environ, tmp_path):
    environ = {**environ, "XDG_CONFIG_HOME": str(tmp_path)}
    mpitrain(
        *shlex.split("tune -n 2 --sizes 64,64K --pairs 6 --collectives all_reduce"),
        environ=environ,
        code=0,
    )
    (path,) = (tmp_path / "mpitrain").iterdir()
    found = table.read(path)
    assert {row[:3] for row in found.best} == {("all_reduce", 2, 1)}
    program = (
        "import mpitrain; comm = mpitrain.init(); "
        "print(comm.measured.provenance[2] if comm.rank == 0 else '')"
    )
    script = tmp_path / "who.py"
    script.write_text(program)
    ended = mpitrain("launch", "-n", "2", script, environ=environ, code=0)
    assert "mpitrain tune --sizes 64,64K" in ended.stdout


@pytest.mark.each_mpi
@pytest.mark.parametrize("names", [("recursive_doubling", "ring"), ("ring", "recursive_doubling")])
def test_open_mpi_obeys_the_exported_rules(environ, tmp_path, names):
    """Its release builds do not print which algorithm they take, so the sums tell.

    1e16, 1, -1e16 and 1 sum to another number in another order: recursive doubling takes one order
    for all elements, the ring a different one for each rank's quarter.
    """
    if find_mpi().vendor != "Open MPI":
        pytest.skip(f"the rules are Open MPI's, this is {find_mpi()}")
    written = {
        "measured": {"when": "2026-01-31", "where": "here", "how": "a test"},
        "machine": {"intra": [1e-6, 1e-10], "inter": [1e-5, 1e-9], "gamma": 1e-11, "adapters": 1},
        "best": {"all_reduce": [[4, 1, 100_000, names[0]], [4, 1, None, names[1]]]},
    }
    table.write(tmp_path / "table.json", written)
    mpitrain(
        "tune",
        "--table",
        tmp_path / "table.json",
        "--export-openmpi",
        tmp_path / "rules",
        environ=environ,
        code=0,
    )
    rules = {
        "OMPI_MCA_coll_tuned_use_dynamic_rules": "1",
        "OMPI_MCA_coll_tuned_dynamic_rules_filename": str(tmp_path / "rules"),
        "OMPI_MCA_coll": "basic,libnbc,self,tuned",
    }
    ended = mpitrain(
        "launch",
        "-n",
        "4",
        "--no-tag-output",
        PROGRAMS / "orders.py",
        environ={**environ, **rules},
        code=0,
    )
    sums = [json.loads(line) for line in ended.stdout.splitlines()]  # of 8 KiB, of 512 KiB
    assert [len(set(found)) > 1 for found in sums] == [name == "ring" for name in names]
