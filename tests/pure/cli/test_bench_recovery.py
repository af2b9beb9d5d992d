"""The options and the arithmetic of `mpitrain bench recovery`, without ranks."""

import pytest

from mpitrain.cli.bench import recovery
from mpitrain.cli.bench.recovery_jobs import PHASES, phase_seconds
from mpitrain.errors import UsageError


def by_phase(*values):
    return dict(zip(PHASES, values, strict=True))


@pytest.mark.parametrize(
    "arguments, message",
    [
        ("-n 1", "--ranks=1: give at least 2"),
        ("--every 0", "--every=0: give at least 1"),
        ("--width 20", "--width=20: give a multiple of 8"),
        ("--kills 0 --pairs 0", "nothing to time"),
        ("--contenders torchrn", "did you mean 'torchrun'"),
        ("--contenders ,", "--contenders is empty"),
        ("--dir {}/missing", "give a folder that exists"),
        ("--json {}", "give a file"),
    ],
)
def test_bad_options_are_refused(arguments, message, tmp_path):
    with pytest.raises(UsageError, match=message):
        recovery.check(["recovery", *arguments.format(tmp_path).split()])


@pytest.mark.parametrize("every", [1, 3, 10])
def test_each_kill_comes_after_a_new_save_and_before_the_next(every):
    kills = recovery.plan_kills(200, every, 3, seed=1)
    assert [kill.saved for kill in kills] == [every * n for n in range(1, 201)]
    assert {kill.step - kill.saved for kill in kills} == set(range(1, every + 1))
    assert {kill.rank for kill in kills} == {0, 1, 2}
    assert kills == recovery.plan_kills(200, every, 3, 1) != recovery.plan_kills(200, every, 3, 2)


def test_a_phase_ends_on_the_last_rank_and_the_phases_add_up():
    ends = [by_phase(103, 102, 110, 111, 115, 116), by_phase(103, 101, 107, 113, 114, 120)]
    assert phase_seconds(100, ends) == by_phase(3, 0, 7, 3, 2, 5)


def test_the_ratio_is_the_median_over_pairs_of_kills():
    ours = [by_phase(1, 0, imports, 0, 0, 1) for imports in (1, 2, 7)]  # 3, 4 and 9 seconds
    theirs = [by_phase(0, 0, imports, 0, 0, 0) for imports in (12, 5, 10)]
    table = recovery.format_recoveries({"mpitrain": ours, "torchrun": theirs}).splitlines()
    assert " ".join(table[2].split()[:7]) == "mpitrain 4.00 3.50 6.50 0.80 0.25 0.90"
    assert " ".join(table[2].split()[7:]) == "1.00 0.00 2.00 0.00 0.00 1.00"
    assert " ".join(table[3].split()[:6]) == "torchrun 10.00 7.50 11.00 - -"
    assert recovery.format_recoveries({"mpitrain": ours}).splitlines()[2].split()[4] == "-"


def test_the_cost_of_a_snapshot_is_a_share_of_the_steps_between_two():
    seconds = {"without": [0.1, 0.2, 0.4], "with": [0.11, 0.22, 0.46], "call": [0.015] * 3}
    text = recovery.format_snapshots(seconds, block=2, every=10)
    assert "2.00 % (95 %: 1.00 .. 6.00; mean 3.00; 3 pairs)" in text
    assert "a step takes 100.0 ms; a snapshot adds 20.0 ms, and its call takes 15.0 ms" in text
