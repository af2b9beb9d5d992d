"""Trainer and plain Accelerate with FSDP2, which the lowest supported Accelerate lacks."""

import re

import pytest
from launched import PROGRAMS, SHARED_LIMIT, mpitrain
from shared_launch import SharedLaunch, selected

pytestmark = [pytest.mark.frameworks, pytest.mark.long]
CASES = PROGRAMS / "hsdp_trainer_cases.py"
NAMES = re.findall(r"@case\ndef (\w+)", CASES.read_text())


@pytest.fixture(scope="module")
def launch(request, shell, tmp_path_factory):
    words = "launch", "-n", 4, CASES, tmp_path_factory.mktemp("hsdp")
    names, environ = selected(request, NAMES), {**shell, "HF_HUB_OFFLINE": "1"}
    options = {"environ": environ, "timeout": SHARED_LIMIT}
    return SharedLaunch(4, names, lambda cases: mpitrain(*words, *cases, **options))


@pytest.mark.parametrize("case", NAMES)
def test_on_two_replicas_of_two_shards(launch, case):
    launch.check(case)
