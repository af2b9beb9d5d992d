"""The drawing of a step: its bars are the clock's numbers, and only the clock's."""

import pytest

from mpitrain.cli import main
from mpitrain.cli.describe import bars
from mpitrain.cli.perfmodel import links, profiles
from mpitrain.cli.perfmodel.timeline import simulate_step
from mpitrain.gradients.schedule import TABLE

SIX = profiles.read("six")
PRICE = links.prices(links.machine("10gbe"), 16, links.on_nodes(16, 1))


@pytest.mark.parametrize("schedule", TABLE)
def test_the_bars_end_when_the_clock_says(schedule):
    rows = bars.bars(SIX, schedule, PRICE)
    end = max(end for row in rows.values() for _, _, end in row)
    said = simulate_step(SIX, schedule, PRICE, tuple(range(1, 7))).seconds
    assert end == pytest.approx(said, abs=2e-4)  # the few bytes of flags


@pytest.mark.parametrize("schedule", TABLE)
def test_each_layer_computes_twice_and_no_bar_covers_another(schedule):
    rows = bars.bars(SIX, schedule, PRICE)
    assert [digit for digit, _, _ in rows["computing"]] == [*"654321", *"123456"]
    for row in rows.values():
        assert all(a[2] <= b[1] + 1e-9 for a, b in zip(row, row[1:], strict=False))


@pytest.mark.parametrize("schedule", TABLE)
def test_what_has_no_gradient_takes_its_time_in_the_drawing_too(schedule):
    first, *others = SIX.layers
    idle = profiles.Layer("idle", 0, 0.003, 0.005)
    profile = SIX._replace(layers=(idle, first, idle, *others, idle))
    computing = bars.bars(profile, schedule, PRICE)["computing"]
    said = simulate_step(profile, schedule, PRICE, tuple(range(1, 7))).seconds
    assert computing[-1][2] == pytest.approx(said, abs=2e-4)
    assert "".join(digit for digit, _, _ in computing) == "065432010" + "010234560"


def test_more_layers_than_digits_are_refused_with_a_remedy(capsys):
    assert main(["simulate", "step", "--draw", "--profile", "bert_large"]) == 2
    assert "try --profile six" in capsys.readouterr().err
