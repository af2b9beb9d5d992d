"""One line of the program makes a doubtful result end the whole job."""

import pytest


@pytest.mark.long
def test_a_fatal_warning_on_one_rank_ends_all(run_launch):
    ended = run_launch(2, "fatal_warning.py")
    assert ended.code == 1 and ended.output == [], ended
    assert "rank 0 of 2" in ended.errors[-1], ended
    assert "ResultWarning: all 2 ranks computed the same gradients" in ended.errors[-1], ended
