"""A job is stopped if its schedule counts its own steps, but not if it follows the run."""

import math

import pytest

from mpitrain.shared_run.schedule import ScheduleCheck

# The rate at a job's own step and the run's progress.
RESTARTING = {
    "cosine": lambda step, _: 1 + math.cos(math.pi * step / 100),
    "warm-up and decay": lambda step, _: min(step / 10, 1.1 - step / 100),
    "steps": lambda step, _: 0.1 ** (step // 20),
}
FOLLOWING = {
    "constant": lambda *_: 1,
    "cosine": lambda _, progress: 1 + math.cos(math.pi * progress),
    "cycles": lambda _, progress: 1 + math.cos(math.pi * (progress % 0.35) / 0.35),
    "triangles": lambda _, progress: 0.1 + abs(progress % 0.36 - 0.18),
    "halved": lambda _, progress: 0.5 ** (progress > 0.1),
    "warm-up": lambda _, progress: min(2 * progress, 1),
    "warm-up of each job": lambda step, _: min(step / 10, 1),
    "that and decay": lambda step, progress: min(step / 10, 1) * (1 - progress),
    "steps": lambda _, progress: 0.5 ** (progress > 0.2),
    "set after each step": lambda step, progress: 1 - progress if step else 1,
}


def train_jobs(schedule, batches, scales_initial_rate):
    """Run jobs of 30 steps in turn, with rates in proportion to their batches; count restarts."""
    record, restarts = {}, 0
    for number, batch in enumerate(batches):
        check = ScheduleCheck()
        check.loaded = record
        for step in range(30):
            progress = (30 * number + step) / 100
            group = {"lr": batch * schedule(step, progress)}
            group["initial_lr"] = batch if scales_initial_rate else 1
            restarts += check.note_step([group], batch)
        record = check.record()
    return restarts


@pytest.mark.parametrize("batches", [(4, 4), (8, 3)])
@pytest.mark.parametrize("name", RESTARTING)
def test_a_restart_is_found_once(name, batches):
    assert train_jobs(RESTARTING[name], batches, scales_initial_rate=True) == 1


@pytest.mark.parametrize("batches", [(1, 2), (2, 1)])
@pytest.mark.parametrize("name", ["cosine", "warm-up and decay"])
def test_a_restart_is_found_if_its_length_depends_on_the_batch(name, batches):
    def schedule(step, progress):
        return RESTARTING[name](step * batches[progress >= 0.3], progress)

    assert train_jobs(schedule, batches, scales_initial_rate=True) == 1


@pytest.mark.parametrize("name", FOLLOWING)
def test_a_schedule_that_follows_the_run_is_quiet(name):
    for batches in (4, 4, 4), (4, 8, 2):
        for scales_initial_rate in False, True:
            assert not train_jobs(FOLLOWING[name], batches, scales_initial_rate)
