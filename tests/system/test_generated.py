"""A few of the training programs that programs/generated.py draws."""

import pytest


@pytest.mark.long
def test_evaluations_stops_and_further_starts_change_nothing(run_launch, tmp_path):
    ended = run_launch(2, "generated.py", tmp_path / "out", "loop,ddp,trainer,lightning", 0, 3)
    assert ended.code == 0, ended
    assert sum(line.endswith(" passed") for line in ended.output) == 12, ended
