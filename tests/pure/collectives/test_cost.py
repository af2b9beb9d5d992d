"""What the rows cost: the clock against the rows' closed forms, and both against the textbook's."""

from math import isclose, log2

import pytest

from mpitrain.collectives import TABLE
from mpitrain.collectives.algorithm import ROOTED
from mpitrain.collectives.choose import FEW, NEARLY, choose
from mpitrain.collectives.machine import DEFAULT, Link, Machine
from mpitrain.collectives.measured import measured
from mpitrain.collectives.prove import Refuted, prove
from mpitrain.collectives.simulate import clock, simulate
from mpitrain.collectives.step import Fold, Recv, Send

A, B, G = 3.0, 0.25, 0.125  # exact in binary, and none a multiple of another's use
MACHINE = Machine(intra=Link(A, B), inter=Link(7.0, 1.5), gamma=G)
ROWS = [row for rows in TABLE.values() for row in rows.values()]
POWERS = [2, 4, 8, 16, 32]


def name(row):
    return f"{row.collective}-{row.name}"


def blocks(ranks, count):
    return tuple(rank // ranks for rank in range(ranks * count))


def share(size):
    return (size - 1) / size


# (collective, row): (rounds with one message each way, bytes sent, bytes reduced) on the critical
# path, as the textbooks have them for P = 2^q, M = 1
TEXTBOOK = {
    ("all_reduce", "ring"): lambda P: (2 * (P - 1), 2 * share(P), share(P)),
    ("all_reduce", "recursive_doubling"): lambda P: (log2(P), log2(P), log2(P)),
    ("all_reduce", "rabenseifner"): lambda P: (2 * log2(P), 2 * share(P), share(P)),
    ("all_reduce", "direct"): lambda P: (2 * (P - 1), 2 * share(P), share(P)),
    ("all_reduce", "tree"): lambda P: (2 * log2(P), 2 * log2(P), log2(P)),
    ("all_reduce", "hierarchical"): lambda P: (2 * (P - 1), 2 * share(P), share(P)),
    ("reduce_scatter", "ring"): lambda P: (P - 1, share(P), share(P)),
    ("reduce_scatter", "rabenseifner"): lambda P: (log2(P), share(P), share(P)),
    ("reduce_scatter", "direct"): lambda P: (P - 1, share(P), share(P)),
    ("reduce_scatter", "bruck"): lambda P: (2 * log2(P) - 1, share(P), share(P)),
    ("all_gather", "ring"): lambda P: (P - 1, share(P), 0),
    ("all_gather", "bruck"): lambda P: (2 * log2(P) - 1, share(P), 0),
    ("all_gather", "rabenseifner"): lambda P: (log2(P), share(P), 0),
    ("all_gather", "direct"): lambda P: (P - 1, share(P), 0),
    ("broadcast", "tree"): lambda P: (log2(P), log2(P), 0),
    ("broadcast", "direct"): lambda P: (P - 1, P - 1, 0),
    ("reduce", "tree"): lambda P: (log2(P), log2(P), log2(P)),
    ("reduce", "direct"): lambda P: (P - 1, P - 1, P - 1),
}


@pytest.mark.few(5)
@pytest.mark.parametrize("key", TEXTBOOK, ids="-".join)
def test_the_clock_shows_the_textbook_cost(key):
    for size in POWERS:
        alphas, betas, gammas = TEXTBOOK[key](size)
        for nbytes in (0.0, 1.0, 960.0):
            expected = alphas * A + (betas * B + gammas * G) * nbytes
            shown = simulate(TABLE[key[0]][key[1]], size, nbytes, MACHINE).seconds
            assert isclose(shown, expected, rel_tol=1e-12)


@pytest.mark.few(5)
@pytest.mark.parametrize(
    "sizes",
    [range(1, 18), pytest.param(range(18, 34), marks=pytest.mark.long)],
    ids=["few ranks", "many"],
)
@pytest.mark.parametrize("row", [r for r in ROWS if r.name != "double_tree"], ids=name)
def test_the_clock_shows_the_closed_form_for_any_number_of_ranks(row, sizes):
    for size in sizes:
        for root in {0, size - 1} if row.collective in ROOTED and size < 10 else (0,):
            for nbytes in (0.0, 960.0):
                shown = simulate(row, size, nbytes, MACHINE, root=root).seconds
                assert isclose(shown, row.cost(size, nbytes, MACHINE), rel_tol=1e-12)


@pytest.mark.long
def test_double_tree_takes_no_longer_than_its_closed_form():
    row = TABLE["all_reduce"]["double_tree"]
    for size in range(2, 34):
        for nbytes in (0.0, 960.0, 1e6):
            shown = simulate(row, size, nbytes, MACHINE).seconds
            form = row.cost(size, nbytes, MACHINE)
            assert 0.4 * form < shown <= form * (1 + 1e-12)


@pytest.mark.parametrize("collective", ["all_reduce", "reduce_scatter", "all_gather"])
def test_hierarchical_costs_its_closed_form_on_even_nodes(collective):
    row = TABLE[collective]["hierarchical"]
    for ranks, count in [(1, 5), (2, 2), (2, 8), (3, 4), (4, 4), (8, 4), (5, 1)]:
        for nodes in (blocks(ranks, count), tuple(r % count for r in range(ranks * count))):
            shown = simulate(row, ranks * count, 960.0, MACHINE, nodes).seconds
            form = row.cost(ranks * count, 960.0, MACHINE, nodes)
            assert isclose(shown, form, rel_tol=1e-12)


def test_hierarchical_all_reduce_costs_the_textbook_form_with_shared_adapters():
    ranks, count, nbytes = 4, 8, 960.0
    shown = simulate(TABLE["all_reduce"]["hierarchical"], 32, nbytes, MACHINE, blocks(ranks, count))
    part = nbytes / ranks / count
    expected = (
        2 * 3 * (A + B * nbytes / 4)
        + 3 * G * nbytes / 4
        + 2 * 7 * (7.0 + 4 * 1.5 * part)
        + 7 * G * part
    )
    assert isclose(shown.seconds, expected, rel_tol=1e-12)


def test_hierarchical_all_reduce_costs_its_closed_form_on_uneven_blocks():
    row = TABLE["all_reduce"]["hierarchical"]
    for shape in [(1, 2), (2, 1), (2, 3), (1, 4), (3, 5, 4), (2, 7, 2)]:
        nodes = tuple(node for node, ranks in enumerate(shape) for _ in range(ranks))
        shown = simulate(row, len(nodes), 960.0, MACHINE, nodes).seconds
        assert isclose(shown, row.cost(len(nodes), 960.0, MACHINE, nodes), rel_tol=1e-12)


@pytest.mark.parametrize("row", [r for r in ROWS if not r.needs_nodes], ids=name)
def test_the_closed_form_with_nodes_is_no_less_than_the_clock(row):
    for ranks, count in [(1, 6), (2, 3), (4, 4), (8, 2)]:
        nodes = blocks(ranks, count)
        shown = simulate(row, ranks * count, 960.0, MACHINE, nodes).seconds
        slack = 0.01 if row.name == "direct" else 1e-12  # its form with nodes is an estimate
        assert shown <= row.cost(ranks * count, 960.0, MACHINE, nodes) * (1 + slack)


@pytest.mark.parametrize(
    "sizes",
    [range(2, 18), pytest.param(range(18, 34), marks=pytest.mark.long)],
    ids=["few ranks", "many"],
)
def test_message_counts_are_those_of_the_formulas(sizes):
    for size in sizes:
        power = 1 << (size.bit_length() - 1)
        guests, rounds = size - power, power.bit_length() - 1
        counts = {
            "ring": 2 * size * (size - 1),
            "direct": 2 * size * (size - 1),
            "recursive_doubling": power * rounds + 2 * guests,
            "rabenseifner": 2 * power * rounds + 2 * guests,
            "tree": 2 * (size - 1),
            "double_tree": 2 * 16 * 2 * (size - 1),
        }
        for row, messages in counts.items():
            assert prove(TABLE["all_reduce"][row], size).messages == messages
    assert prove(TABLE["all_reduce"]["recursive_doubling"], 6).messages == 12


@pytest.mark.long
def test_volumes_are_those_of_the_formulas():
    for size in range(2, 34):
        proof = prove(TABLE["all_reduce"]["ring"], size)
        assert set(proof.sent) == {2 * (size - 1)} and proof.rounds == 2 * (size - 1)
        assert prove(TABLE["all_reduce"]["torus"], size).volume == 2 * size * (size - 1)
        assert prove(TABLE["all_reduce"]["double_tree"], size).volume == 2 * (size - 1) * 32
    for size in POWERS:
        proof = prove(TABLE["all_reduce"]["rabenseifner"], size)
        assert set(proof.sent) == {2 * (size - 1)} and proof.rounds == 2 * log2(size)


def test_a_rank_is_done_when_its_own_last_message_is():
    timing = simulate(TABLE["broadcast"]["tree"], 4, 4.0, MACHINE)
    assert timing.ranks == (2 * (A + B * 4),) * 4
    timing = simulate(TABLE["reduce"]["tree"], 4, 0.0, MACHINE)
    assert timing.ranks == (2 * A, 2 * A, A, A)


def test_the_clock_refuses_a_program_that_cannot_end():
    programs = [[(Send(1, 0, 1),), (Recv(1, 1, 2),)], [(Send(0, 1, 2),), (Recv(0, 0, 1),)]]
    with pytest.raises(Refuted, match="never ends"):
        clock(programs, 1.0, MACHINE)


def test_a_port_takes_one_message_at_a_time():
    programs = [[(Fold(1, 0, 1), Fold(2, 0, 1))], [(Send(0, 0, 1),)], [(Send(0, 0, 1),)]]
    assert clock(programs, 8.0, MACHINE).seconds == 2 * (A + B * 8) + 2 * G * 8


# crossovers of the formulas, gamma ignored, one rank a node on 10 Gbit/s Ethernet
ETHERNET = Machine(intra=Link(15e-6, 8.72e-10), inter=Link(15e-6, 8.72e-10), gamma=0.0)


@pytest.mark.parametrize(
    ("size", "low", "high", "factor"),
    [
        (32, "recursive_doubling", "rabenseifner", 5 / (5 - 2 * 31 / 32)),
        (32, "recursive_doubling", "ring", 57 / (5 - 2 * 31 / 32)),
        (8, "recursive_doubling", "rabenseifner", 3 / (3 - 2 * 7 / 8)),
    ],
)
def test_crossovers_are_where_the_formulas_cross(size, low, high, factor):
    crossing = factor * 15e-6 / 8.72e-10
    rows = TABLE["all_reduce"]
    for nbytes, cheaper, dearer in [(0.999 * crossing, low, high), (1.001 * crossing, high, low)]:
        costs = [rows[row].cost(size, nbytes, ETHERNET) for row in (cheaper, dearer)]
        assert costs[0] < costs[1]


def test_choose_changes_over_where_doubling_and_halving_cross():
    for size, factor in [(8, 3 / (3 - 2 * 7 / 8)), (32, 5 / (5 - 2 * 31 / 32))]:
        crossing = factor * 15e-6 / 8.72e-10
        below, above = (
            choose("all_reduce", size, int(part * crossing), machine=ETHERNET)
            for part in (0.99, 1.01)
        )
        assert (below, above) == ("recursive_doubling", "rabenseifner")


def test_choose_takes_the_ring_for_long_messages_on_odd_numbers_of_ranks():
    for size in (3, 5, 7, 11, 13):
        assert choose("all_reduce", size, 1 << 28) == "ring"


def test_choose_takes_hierarchical_for_long_messages_on_nodes_of_many_ranks():
    assert choose("all_reduce", 32, 1 << 26, nodes=blocks(8, 4)) == "hierarchical"


def test_choose_lets_few_nodes_speak_all_at_once_where_it_costs_little_more():
    def chosen(count, nbytes, **options):
        return choose("all_reduce", count, nbytes, nodes=tuple(range(count)), **options)

    assert {chosen(count, 8 << 20) for count in range(3, FEW + 1)} == {"direct"}
    assert "direct" not in {chosen(count, 4 << 20) for count in (2, FEW + 1, 64)}
    assert "direct" not in {chosen(4, 1 << 20), chosen(4, 4 << 20, reproducible=True)}
    assert choose("all_reduce", 4, 4 << 20, nodes=blocks(2, 2)) != "direct"
    assert chosen(2, 4 << 20) == chosen(4, 64 << 10) == "recursive_doubling"
    assert chosen(2, 16 << 20) == "ring"


def test_choose_never_costs_more_than_any_row():
    for collective, rows in TABLE.items():
        for size in (1, 2, 3, 6, 16, 24):
            for nodes in (None, blocks(1, size), tuple(r // 2 for r in range(size))):
                for nbytes in (0, 8, 1 << 14, 1 << 26):
                    fit = [r for r in rows.values() if r.refuses(size, nodes) is None]
                    chosen = rows[choose(collective, size, nbytes, nodes)]
                    least = min(r.cost(size, nbytes, DEFAULT, nodes) for r in fit)
                    cost = chosen.cost(size, nbytes, DEFAULT, nodes)
                    assert isclose(cost, least, rel_tol=1e-9) or (
                        chosen.name in ("direct", "recursive_doubling")
                        and size <= FEW
                        and cost <= NEARLY * least
                    )


def test_choose_keeps_to_reproducible_rows_where_asked():
    for collective, rows in TABLE.items():
        for size in range(1, 20):
            for nbytes in (8, 1 << 16, 1 << 26):
                assert rows[choose(collective, size, nbytes, reproducible=True)].reproducible


def test_choose_names_an_unknown_collective():
    with pytest.raises(ValueError, match="collective='all_to_all': choose one of all_reduce"):
        choose("all_to_all", 4, 8)


def document(**changes):
    found = {
        "measured": {"when": "2026-01-31", "where": "a laptop", "how": "by hand"},
        "machine": {"intra": [1e-6, 1e-10], "inter": [2e-6, 1e-9], "gamma": 0, "adapters": 2},
        "best": {
            "all_reduce": [
                [4, 2, None, "library"],
                [4, 2, 1000, "tree"],
                [4, 1, None, "hierarchical"],
            ]
        },
    }
    return {**found, **changes}


def test_a_measured_row_wins_over_the_model_up_to_its_bytes():
    table = measured(document(), TABLE)
    nodes = (0, 0, 1, 1)
    assert choose("all_reduce", 4, 1000, nodes, measured=table) == "tree"
    assert choose("all_reduce", 4, 1001, nodes, measured=table) == "library"
    assert choose("all_reduce", 4, 1001, measured=table) == "hierarchical"


def test_what_was_not_measured_is_chosen_by_the_measured_machine():
    table = measured(document(), TABLE)
    for size, reproducible in [(8, False), (4, True)]:
        expected = choose("all_reduce", size, 1 << 20, None, table.machine, reproducible)
        assert choose("all_reduce", size, 1 << 20, None, DEFAULT, reproducible, table) == expected
    assert table.machine == Machine(Link(1e-6, 1e-10), Link(2e-6, 1e-9), 0.0, 2)


MACHINE_PART = document()["machine"]
BAD = [
    ({"aware": ["host"]}, "a list of intra, inter is expected"),
    ({"best": {"all_reduce": [[4, 2, 10, "rings"]]}}, r"best.all_reduce\[0\]: name='rings'"),
    ({"best": {"all_reduce": [[0, 1, 10, "ring"]]}}, "ranks=0"),
    ({"best": {"all_reduce": [[4, 5, 10, "ring"]]}}, "nodes=5: 4 ranks are on 1 to 4 nodes"),
    ({"best": {"all_reduce": [[4, 1, -1, "ring"]]}}, "bytes_upto=-1"),
    ({"best": {"all_reduce": [[4, 1, "ring"]]}}, r"best.all_reduce\[0\]=\[4, 1, 'ring'\]"),
    ({"best": {"all_sum": []}}, "best has 'all_sum': choose one of all_reduce"),
    ({"best": []}, r"best=\[\]"),
    ({"measured": {"when": "", "where": "a", "how": "b"}}, "measured.when=''"),
    ({"measured": {}}, "measured={}: an object of when, where, how"),
    ({"machine": {**MACHINE_PART, "intra": [1, -1]}}, r"machine.intra=\[1, -1\]"),
    ({"machine": {**MACHINE_PART, "gamma": float("nan")}}, "machine.gamma=nan"),
    ({"machine": {**MACHINE_PART, "adapters": 0}}, "machine.adapters=0"),
    ({"extra": 1}, "an object of measured, machine, best is expected"),
]


@pytest.mark.parametrize(("change", "message"), BAD, ids=[message for _, message in BAD])
def test_a_wrong_value_in_a_measured_table_is_named(change, message):
    with pytest.raises(ValueError, match=message):
        measured(document(**change), TABLE)


@pytest.mark.parametrize("root", [0, 5, 31])
def test_a_tree_broadcast_enters_each_node_once(root):
    sends = [
        (rank // 8, step.peer // 8)
        for rank in range(32)
        for steps in TABLE["broadcast"]["tree"].rounds(rank, 32, root=root)
        for step in steps
        if isinstance(step, Send)
    ]
    assert sorted(to for source, to in sends if to != source) == sorted({0, 1, 2, 3} - {root // 8})


@pytest.mark.parametrize("collective", TABLE)
def test_the_choice_for_a_new_size_looks_at_no_link_again(monkeypatch, collective):
    nodes = tuple(rank // 3 for rank in range(39))
    choose(collective, 39, 1001, nodes)
    monkeypatch.setattr(Machine, "link", lambda *_: pytest.fail("a pass over all ranks"))
    assert choose(collective, 39, 20_000_001, nodes) in TABLE[collective]
