"""The protocol between the jobs of a shared run, in a seeded simulation."""

from collections import Counter
from copy import deepcopy
from itertools import pairwise

import pytest
from shared_run_simulation import (
    SAVE_EVERY,
    Faults,
    Job,
    World,
    finish_and_check,
    lost_samples,
    random_schedule,
)

from mpitrain.errors import Damaged, UsageError
from mpitrain.shared_run.decisions import LATE, NOT_FINITE


@pytest.fixture(autouse=True)
def no_log(monkeypatch):
    monkeypatch.setattr("mpitrain.shared_run.member.LOG.disabled", True)


def run(world, **jobs):
    started = [world.start(Job(world, name, **options)) for name, options in jobs.items()]
    world.run()
    return started


@pytest.mark.parametrize("seeds", [range(60), pytest.param(range(60, 500), marks=pytest.mark.long)])
def test_the_invariants_hold_on_random_schedules(seeds):
    seen = Counter()
    for seed in seeds:
        try:
            finish_and_check(world := random_schedule(seed))
        except Exception as error:
            raise AssertionError(f"seed {seed}") from error
        seen += world.seen
    assert seen.keys() >= {"killed", LATE, NOT_FINITE, "it is damaged"}


@pytest.mark.long
@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_a_job_may_fail_at_each_of_its_file_operations(fault):
    def schedule(victim, script):
        world = World(0, total=30)
        jobs = [world.start(Job(world, name)) for name in "ab"]
        jobs[victim].script = script
        world.run()
        finish_and_check(world)
        return jobs[victim].operations

    for victim in range(2):
        assert (count := schedule(victim, {})) > 100
        for operation in range(count):
            schedule(victim, {operation: fault})


def test_jobs_that_stop_on_request_lose_no_sample():
    world = World(0, total=100)
    run(world, a={"steps": 4}, b={"steps": 8, "size": 3}, c={"steps": 1, "size": 1})
    assert world.verdicts()[-1]["samples"] == 4 * 2 + 8 * 3 + 1
    assert f"step-{len(world.verdicts()):08d}.h5" in world.files[""]
    finish_and_check(world)
    assert lost_samples(world) == 0


def test_a_slow_job_makes_fewer_steps():
    world = World(0, total=400)
    run(world, fast={"every": 40}, slow={"every": 40, "seconds": 2})
    for verdict in finish_and_check(world):
        assert verdict["counted"]["fast"]["samples"] == 80
        assert 20 <= verdict["counted"]["slow"]["samples"] <= 24


def test_the_others_learn_to_wait_for_long_steps_and_a_long_load():
    world = World(0, total=1000)
    world.start(Job(world, "fast"))
    world.start(Job(world, "slow", seconds=60), at=10).load_seconds = 60
    world.run()
    assert not world.errors
    assert all("slow" in verdict["counted"] for verdict in world.verdicts()[-20:])


def test_a_killed_job_delays_one_round_by_a_few_seconds():
    world = World(0, total=200)
    world.start(Job(world, "a"))
    world.start(Job(world, "b")).script = {200: "kill"}
    world.run()
    *usual, longest = sorted(b["time"] - a["time"] for a, b in pairwise(finish_and_check(world)))
    assert max(usual) < 3.5 < longest < 10
    assert lost_samples(world) <= 7  # one block


def test_a_job_looks_once_a_second_and_the_files_stay_few():
    world = World(0, total=10**9)
    (job,) = run(world, a={"seconds": 0.1, "every": 1000, "steps": 999})
    assert job.operations < 2 * world.now + 100  # a look lists two directories
    run(world, b={"steps": 100}, c={"steps": 100})
    assert len(world.files["work"]) <= SAVE_EVERY + 1
    assert len(world.files["blocks"]) <= 3


def test_a_job_whose_deltas_never_count_fails():
    world = World(0, total=100)
    run(world, good={}, bad={"faults": Faults(bad_delta=1)})
    (error,) = world.errors
    assert "5 deltas in a row of job bad were left out, the last because it is" in str(error)
    assert all(list(verdict["counted"]) == ["good"] for verdict in world.verdicts())


@pytest.mark.parametrize("killed", [False, True])
def test_a_job_beyond_the_limit_is_refused_unless_a_member_is_dead(killed):
    world = World(0, total=1000)
    for number in range(16):
        job = world.start(Job(world, f"job{number}", every=20, seconds=1))
    job.script = {60: "kill"} if killed else {}
    world.start(Job(world, "extra"), at=15)
    world.run()
    assert any("extra" in verdict["counted"] for verdict in world.verdicts()) == killed
    assert list(map(type, world.errors)) == ([] if killed else [UsageError])


def test_a_damaged_state_is_rebuilt_from_the_one_before():
    world = World(0)
    run(world, a={})
    world.files[""][max(world.files[""].keys() - {"work", "verdicts"})] = b"damaged"
    finish_and_check(world)


def test_a_job_that_computes_other_weights_gets_a_state_or_fails():
    def start_deviant(world):
        model = world.start(Job(world, "deviant"), at=5.2).model
        model.apply = lambda mean: setattr(model, "weights", ["wrong"])
        model.merge = lambda *_: model._job.sleep(1000)

    world = World(0, total=100)
    world.start(Job(world, "a", seconds=0.6))
    start_deviant(world)
    world.run()
    assert any("deviant" in verdict["counted"] for verdict in finish_and_check(world))

    del world.files[""][f"step-{len(world.verdicts()):08d}.h5"]
    start_deviant(world)
    world.run()
    assert list(map(type, world.errors)) == [Damaged]


@pytest.mark.parametrize("seed", range(8))
def test_a_purge_of_old_files_does_not_end_a_live_run(seed, monkeypatch):
    world, (stale, age) = World(seed, total=300), (Faults(stale=seed % 2), 25 + seed)
    sleep = world.sleep

    def purge_and_sleep(job, seconds):
        if job.name == "a":
            world.purge(world.now - age)
        sleep(job, seconds)

    monkeypatch.setattr(world, "sleep", purge_and_sleep)
    world.start(Job(world, "a", stale))
    world.start(Job(world, "late", stale), at=50)
    world.start(Job(world, "outsleeps-its-verdict", seconds=60, steps=1))
    world.run()
    assert "verdicts/0" in world.purged and "0" not in world.files["verdicts"]
    assert all(name.startswith("verdicts/") for name in world.purged)
    finish_and_check(world)


@pytest.mark.parametrize("lost", ["blocks/", "blocks/12-", "step-"])
def test_what_a_purge_takes_from_a_run_that_has_just_resumed_is_rebuilt(lost, monkeypatch):
    def purge_once():
        world.modified.update({name: -1 for name in world.modified if name.startswith(lost)})
        world.purge(before=0)
        monkeypatch.undo()

    run(world := World(0), a={"steps": 4})
    monkeypatch.setattr(world.start(Job(world, "b", size=3)), "_check_weights", purge_once)
    world.start(Job(world, "newcomer"), at=1)
    world.run()
    assert world.purged
    finish_and_check(world)


@pytest.mark.parametrize("seed", range(12))
def test_a_run_that_is_copied_over_its_older_self_repeats_no_sample(seed):
    world = World(seed, total=120)
    run(world, a={"steps": 1 + seed % 4}, b={"steps": 2, "size": 3})
    older = deepcopy(world.files)
    run(world, c={"steps": 1 + seed}, d={"steps": seed // 2, "size": 1})
    if seed % 3 == 2:  # the copy of a live run has read this directory first
        world.files["blocks"] = {}
    world.copy_over(older)
    run(world, e={"size": 1}, f={"faults": Faults(stale=1)})
    finish_and_check(world)


def test_jobs_that_start_together_save_once():
    world = World(0)
    for name in "abcde":
        world.start(Job(world, name)).save_seconds = 100
    world.run()
    assert world.seen["saves of 0"] == 1
    finish_and_check(world)


def test_one_job_finishes_the_run_for_all():
    world = World(0, total=10**6)
    world.start(Job(world, "a", steps=4, every=1000)).finishes = True
    (other,) = run(world, b={"every": 1000})
    (verdict,) = finish_and_check(world)
    assert verdict["counted"].keys() == {"a", "b"} and other.member.finished and world.now < 10
