"""Under torchrun, a run is done once all ranks of one start have exited with 0."""

import os
import subprocess
import sys

import pytest

from mpitrain.runtime.preemption import outcome
from mpitrain.utils import native

RANK = """
import os, sys, mpitrain as mt
from mpitrain.comm.alone import Alone
from mpitrain.runtime.exit_hooks import fail_at_exit
mt.Ending(Alone())
"""


@pytest.mark.long
@pytest.mark.skipif(not native.BUILT.exists(), reason="only the native library gets the exit code")
def test_done_needs_the_success_of_every_rank_of_the_same_start(tmp_path):
    def run(attempt, rank, code=""):
        environ = {name: value for name, value in os.environ.items() if name != "MPITRAIN_LAUNCH"}
        environ |= {
            "MPITRAIN_RUN_DIR": str(tmp_path),
            "TORCHELASTIC_RUN_ID": "none",
            "TORCHELASTIC_ERROR_FILE": f"logs/none_a/attempt_{attempt}/{rank}/error.json",
            "RANK": str(rank),
            "WORLD_SIZE": "3",
        }
        subprocess.run([sys.executable, "-c", RANK + code], env=environ, timeout=60)
        return outcome.state(tmp_path)

    assert [run(0, 0), run(0, 1), run(0, 2, "sys.exit(3)")] == ["running", "running", "failed"]
    for code in "sys.exit(75)", "os.kill(os.getpid(), 9)", "fail_at_exit()":
        assert run(0, 2, code) == "running"
    assert [run(1, rank) for rank in (2, 0, 1)] == ["running", "running", "done"]
    assert not list(tmp_path.glob(".*"))
