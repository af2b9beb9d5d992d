"""`hvd.elastic` under `mpitrain launch --max-restarts`, with ranks that are really killed."""

import re
import shutil
import sys
from pathlib import Path

import pytest
import torch
from launched import PROGRAMS, fake

pytestmark = pytest.mark.long


def test_killed_ranks_leave_the_weights_of_an_unbroken_run(manual, run_launch, tmp_path):
    unbroken = manual.new_folder()
    shutil.copy(PROGRAMS / "elastic.py", unbroken)
    manual.execute("mpitrain launch -n 2 elastic.py .", unbroken)
    mpiexec = str(Path(sys.executable).with_name("mpiexec"))
    grows = fake(  # the third attempt has three ranks
        tmp_path,
        "launcher",
        "import os, sys\n"
        "ranks = '223'[int(os.environ['MPITRAIN_RESTART_COUNT'])]\n"
        f"os.execv({mpiexec!r}, ['mpiexec', '-n', ranks, *sys.argv[1:]])",
    )
    options = "--max-restarts", "2", "--by", grows

    ended = run_launch(2, "elastic.py", tmp_path, 7, 15, options=options)

    assert ended.code == 0, ended
    resets = re.findall(r"from \d+ on \d", "\n".join(ended.output))
    assert resets == ["from 5 on 2", "from 8 on 3", "from 13 on 3"], ended
    found, expected = (torch.load(folder / "weights.pt") for folder in (tmp_path, unbroken))
    torch.testing.assert_close(found[8], expected[8], rtol=0, atol=0)
    torch.testing.assert_close(found[16], expected[16], rtol=0, atol=1e-14)
    assert not list((tmp_path / "run").glob("restart-state-*"))
