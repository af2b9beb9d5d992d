"""Programs under torchrun, which have neither the launcher nor MPI."""

import subprocess
import sys
from pathlib import Path

import pytest
from launched import LIMIT

from mpitrain.runtime.preemption import outcome
from mpitrain.utils import native

pytestmark = pytest.mark.long
PROGRAMS = Path(__file__).parent / "programs"
TORCHRUN = "-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2"


def test_zero_is_saved_alone_and_the_run_is_done(environ, tmp_path):
    words = [sys.executable, *TORCHRUN.split(), PROGRAMS / "zero_alone.py"]
    environ |= {"MPITRAIN_RUN_DIR": str(tmp_path)}
    subprocess.run(words, cwd=tmp_path, env=environ, timeout=LIMIT, check=True)
    assert outcome.read(tmp_path) == (("done", "") if native.BUILT.exists() else None)
