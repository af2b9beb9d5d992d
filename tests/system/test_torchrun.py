"""Programs under torchrun, which have neither the launcher nor MPI."""

import subprocess
import sys
from pathlib import Path

import pytest
from launched import LIMIT

pytestmark = pytest.mark.long
PROGRAMS = Path(__file__).parent / "programs"
TORCHRUN = "-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2".split()


def torchrun(program, folder, environ):
    words = [sys.executable, *TORCHRUN, program]
    subprocess.run(words, cwd=folder, env=environ, timeout=LIMIT, check=True)


def test_one_rank_or_each_saves_zero_alone(environ, tmp_path):
    torchrun(PROGRAMS / "zero_alone.py", tmp_path, environ)
