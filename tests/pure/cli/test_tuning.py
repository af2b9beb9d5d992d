"""Tuning without ranks: fitting, deciding, the table as a file, Open MPI's rules."""

import json

import numpy as np
import pytest

from mpitrain import config
from mpitrain.cli.tuning import machine, openmpi, search
from mpitrain.cli.tuning.main import main
from mpitrain.collectives import TABLE
from mpitrain.collectives.choose import choose
from mpitrain.collectives.machine import Link, Machine
from mpitrain.collectives.measured import measured
from mpitrain.comm import table
from mpitrain.errors import UsageError

ABOUT = {"when": "2026-01-31", "where": "2 nodes", "how": "mpitrain tune"}
MACHINE = Machine(Link(1e-6, 1e-10), Link(20e-6, 1e-9), 1e-11, 2)


def written(best):
    return table.document(ABOUT, MACHINE, best)


def test_fit_finds_alpha_and_beta_again():
    true = Link(5e-6, 2e-10)
    found = machine.fit({nbytes: true.seconds(nbytes) for nbytes in machine.SIZES})
    assert found == pytest.approx(true)


def test_fit_weighs_relative_errors_so_that_short_messages_count():
    true = Link(5e-6, 2e-10)
    noise = np.random.default_rng(0).uniform(0.9, 1.1, len(machine.SIZES))
    found = machine.fit(
        {
            nbytes: true.seconds(nbytes) * part
            for nbytes, part in zip(machine.SIZES, noise, strict=True)
        }
    )
    assert found == pytest.approx(true, rel=0.2)


@pytest.mark.parametrize("times", [{8: 1e-6, 1 << 20: 1e-7}, {8: 1e-12, 1 << 20: 1e-3, 1 << 22: 1}])
def test_fit_gives_no_negative_prices(times):
    assert min(machine.fit(times)) >= 0


def test_partners_are_two_of_a_node_and_pairs_between_nodes():
    assert machine._partners((0, 0, 1, 1)) == ((0, 1), [(0, 2), (1, 3)])
    assert machine._partners((0, 1)) == (None, [(0, 1)])
    assert machine._partners((0, 0, 0)) == ((0, 1), [])


def test_another_algorithm_is_taken_only_if_it_is_surely_faster():
    noisy = np.random.default_rng(1).uniform(0.5, 2, (2, 30))
    alike = {"direct": list(noisy[0]), "ring": list(noisy[1])}
    assert {search.decide(alike, name) for name in alike} == set(alike)
    assert search.decide({"direct": [1.0] * 9, "ring": [0.9] * 9}, "direct") == "ring"
    assert search.decide({"ring": [1.0] * 9, "tree": [2.0] * 9}, "direct") == "ring"


def test_borders_lie_in_the_geometric_middle_and_the_last_reaches_on():
    winners = [(8, "tree"), (64, "tree"), (4096, "ring"), (65536, "ring")]
    assert search.spans(winners) == [(512, "tree"), (None, "ring")]


def test_a_table_is_written_read_and_obeyed(tmp_path):
    path = tmp_path / "folder" / "table.json"
    table.write(path, written({"all_reduce": [[4, 2, 1000, "library"], [4, 2, None, "torus"]]}))
    found = table.read(path)
    assert found.machine == MACHINE
    nodes = (0, 0, 1, 1)
    assert choose("all_reduce", 4, 1000, nodes, measured=found) == "library"
    assert choose("all_reduce", 4, 1001, nodes, measured=found) == "torus"
    assert choose("all_reduce", 4, 8, measured=found) == choose("all_reduce", 4, 8, machine=MACHINE)
    assert list(path.parent.iterdir()) == [path]


@pytest.mark.parametrize(
    "content", ["", "{}", "[1]", json.dumps(written({"all_reduce": [[4, 1, None, "rnig"]]}))]
)
def test_an_unfit_file_is_named_with_the_remedy(tmp_path, content):
    path = tmp_path / "table.json"
    path.write_text(content)
    with pytest.raises(UsageError, match=r"table\.json.*mpitrain tune"):
        table.read(path)


@pytest.mark.parametrize(
    "aware, nodes, takes",
    [
        ([], (0, 0), False),
        (["intra"], (0, 0), True),
        (["intra"], (0, 1), False),
        (["inter"], (0, 1), True),
        (["inter"], (0, 0, 1), False),
        (["intra", "inter"], (0, 0, 1), True),
    ],
)
def test_pointers_are_given_to_mpi_only_where_each_link_was_tried(tmp_path, aware, nodes, takes):
    table.write(tmp_path / "table.json", {**written({}), "aware": aware})
    assert table.read(tmp_path / "table.json").takes_pointers(nodes) == takes


@pytest.mark.parametrize("what", ["mapped", "gates"])
def test_what_devices_were_found_to_do_is_written_too(tmp_path, what):
    for found in (True, False):
        table.write(tmp_path / "table.json", {**written({}), what: found})
        assert getattr(table.read(tmp_path / "table.json"), what) is found


def test_a_table_is_looked_for_where_the_user_says_then_in_the_run_then_at_home(tmp_path):
    run, home = tmp_path / "run", tmp_path / "home"
    variables = {"MPITRAIN_RUN_DIR": str(run), "XDG_CONFIG_HOME": str(home)}

    def find(**more):
        return table.find(config.environment({**variables, **more}), "Open MPI")

    assert find() is None
    own = table.usual_place(config.environment(variables), "Open MPI")
    assert own.parent == home / "mpitrain" and own.name.startswith("openmpi-")
    table.write(own, written({}))
    assert find() == own
    table.write(run / "table.json", written({}))
    assert find() == run / "table.json"
    assert str(find(MPITRAIN_TABLE="/some/where")) == "/some/where"
    assert find(MPITRAIN_TABLE="none") is None


def test_a_table_serves_all_cabinets_of_a_cray_and_a_released_one_is_found(tmp_path, monkeypatch):
    environment = config.environment({"XDG_CONFIG_HOME": str(tmp_path)})

    def find(host):
        monkeypatch.setattr(table.platform, "node", lambda: host)
        return table.find(environment, "MPICH")

    released = tmp_path / "mpitrain" / "mpich-x4407c6s2b0n.json"  # as ee8f207 names it
    table.write(released, written({}))
    assert find("x4407c6s2b0n0") == released
    table.write(new := table.usual_place(environment, "MPICH"), written({}))
    assert find("x4407c6s2b0n0") == find("x4102c5s2b0n0.hsn") == new
    assert find("x3005c0s13b1n0") is None


def test_a_home_in_which_nobody_may_look_holds_no_table(tmp_path):
    """As on nodes where a batch job has no token for it; root may look everywhere but here."""
    variables = {"XDG_CONFIG_HOME": str(tmp_path / ("x" * 300))}
    assert table.find(config.environment(variables), "MPICH") is None


def numbers(text):
    """The numbers of a rules file, as Open MPI's reader takes them: # begins a comment."""
    return [int(word) for line in text.splitlines() for word in line.partition("#")[0].split()]


def parse(text):
    """Return {collective: {ranks: [(bytes, algorithm, fan-out, segment)]}}, checking all counts."""
    found = iter(numbers(text))
    rules = {}
    for _ in range(next(found)):
        sizes = rules[next(found)] = {}
        for _ in range(next(found)):
            size, count = next(found), next(found)
            sizes[size] = [tuple(next(found) for _ in range(4)) for _ in range(count)]
    assert next(found, None) is None
    return rules


def test_rules_name_the_counterparts_of_what_was_measured():
    best = {
        "all_reduce": [
            [2, 1, 1000, "recursive_doubling"],
            [2, 1, 5000, "library"],
            [2, 1, None, "ring"],
            [4, 1, None, "rabenseifner"],
        ],
        "broadcast": [[2, 1, None, "tree"]],
    }
    rules = parse(openmpi.rules(measured(written(best), TABLE)))
    assert rules == {
        2: {2: [(0, 3, 0, 0), (1001, 0, 0, 0), (5001, 4, 0, 0)], 4: [(0, 6, 0, 0)]},
        7: {2: [(0, 6, 0, 0)]},
    }


def test_rules_take_the_model_s_choice_where_open_mpi_has_no_counterpart():
    rules = parse(
        openmpi.rules(
            measured(
                written({"all_reduce": [[16, 1, 512, "direct"], [16, 1, None, "hierarchical"]]}),
                TABLE,
            )
        )
    )
    (first, doubling, *_), (start, rabenseifner, *_) = rules[2][16]
    assert (first, doubling, rabenseifner) == (0, 3, 6)
    rows = TABLE["all_reduce"]
    costs = [
        {
            name: rows[name].cost(16, nbytes, MACHINE)
            for name in ("recursive_doubling", "rabenseifner")
        }
        for nbytes in (start // 4, start)
    ]  # the border lies between two steps of 4
    assert costs[0]["recursive_doubling"] <= costs[0]["rabenseifner"]
    assert costs[1]["recursive_doubling"] >= costs[1]["rabenseifner"]


def test_exporting_needs_a_table_and_no_ranks(tmp_path, capsys):
    table.write(tmp_path / "t.json", written({"all_reduce": [[2, 1, None, "ring"]]}))
    assert (
        main(["--table", str(tmp_path / "t.json"), "--export-openmpi", str(tmp_path / "rules")])
        == 0
    )
    assert parse((tmp_path / "rules").read_text()) == {2: {2: [(0, 4, 0, 0)]}}
    assert "coll_tuned_dynamic_rules_filename" in capsys.readouterr().out
    with pytest.raises(UsageError, match="nothing to do"):
        main(["--table", str(tmp_path / "t.json")])
