"""A few of the training programs that programs/generated.py draws."""

import pytest


@pytest.mark.long
@pytest.mark.parametrize(("ranks", "frameworks"), [(3, "loop,ddp"), (2, "trainer,lightning")])
def test_evaluations_stops_and_further_starts_change_nothing(
    run_launch, tmp_path, ranks, frameworks
):
    ended = run_launch(ranks, "generated.py", tmp_path / "out", frameworks, 0, 3)
    assert ended.code == 0, ended
    assert sum(line.endswith(" passed") for line in ended.output) == 6, ended
