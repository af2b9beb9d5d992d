"""Trainer and plain Accelerate with FSDP2, which the lowest supported Accelerate lacks."""

import pytest
from launched import PROGRAMS

pytestmark = pytest.mark.frameworks
CASES = PROGRAMS / "hsdp_trainer_cases.py"


@pytest.mark.long
def test_methods_train_and_resume_on_two_replicas_of_two_shards(run_launch, tmp_path):
    ended = run_launch(4, CASES.name, tmp_path / "out")
    assert ended.code == 0, ended
    passed = sum("passed: " in line for line in ended.output)
    assert passed == 4 * CASES.read_text().count("@case\n"), ended
