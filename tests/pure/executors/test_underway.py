"""The engine's table of runs, where several belong to one operation."""

from unittest.mock import Mock

import pytest

from mpitrain.executors.engine.underway import Underway


@pytest.mark.parametrize("all_of_it, starts", [(True, 0), (False, 1)])
def test_after_two_runs_that_end_in_one_poll_an_operation_goes_on_once_or_not(all_of_it, starts):
    operation = Mock(
        held=False, end=Mock(side_effect=[False, all_of_it]), start=Mock(return_value=[])
    )
    table = Underway(None)
    for run in "ab":
        table.add(run, operation)
    ended = [table.end(run) for run in "ab"]
    table.start_ready([])
    assert ended == [None, operation if all_of_it else None]
    assert operation.start.call_count == starts
