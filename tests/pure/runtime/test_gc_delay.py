"""The garbage collector's thresholds in a restarted rank."""

import gc

import pytest

from mpitrain.runtime import gc_delay


@pytest.fixture
def timer():
    before = gc.get_threshold()
    if not before[2]:
        pytest.skip("this Python's collector is incremental")
    gc.set_threshold(600, 9, 8)
    started = gc_delay.start(seconds=3600)
    yield started
    started.cancel()
    started.join()
    gc.set_threshold(*before)


def test_only_full_collections_are_delayed_and_only_for_a_while(timer):
    assert gc.get_threshold() == (600, 9, 100) and timer.daemon
    timer.function()
    assert gc.get_threshold() == (600, 9, 8)


def test_the_thresholds_of_the_program_are_kept(timer):
    gc.set_threshold(5000, 20, 30)
    timer.function()
    assert gc.get_threshold() == (5000, 20, 30)
