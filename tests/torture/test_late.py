"""The rank that is late is named nearly always, and nobody where nobody is: twenty runs of each.

On a quiet machine: with less than a core a rank the scheduler decides who is late.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.alone
PROGRAM = Path(__file__).parent / "late.py"


def test_a_rank_20_ms_late_is_named_19_times_of_20_and_nobody_in_20_without():
    told = subprocess.run(
        [sys.executable, "-m", "mpitrain", "launch", "-n", "2", "--no-tag-output", str(PROGRAM)],
        stdout=subprocess.PIPE,
        text=True,
        stdin=subprocess.DEVNULL,
        timeout=300,
        check=True,
    ).stdout
    assert json.loads(told)["right"] >= 19, told
    assert json.loads(told)["wrong"] == 0, told
