"""The README is true: its diff is a program that runs."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from launched import LIMIT, Launch

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text()

BEFORE = """
from torch.utils.data import DataLoader, TensorDataset
torch.manual_seed(0)
Model = lambda: torch.nn.Linear(4, 1)
dataset = TensorDataset(torch.randn(640, 4), torch.randn(640, 1))
loss_of = torch.nn.functional.mse_loss
"""
AFTER = "\nprint('steps', step, 'weights', *model.weight.flatten().tolist())\n"


def diff():
    return re.search("```diff\n(.*?)```", README, re.DOTALL)[1].splitlines()


def program(sign):
    """Return the side of the diff whose lines carry `sign`, with what it takes for granted."""
    lines = [line[1:] for line in diff() if not line or line[0] in (" ", sign)]
    start = lines.index("model = Model()")
    return "\n".join([*lines[:start], BEFORE, *lines[start:]]).replace("% 1000", "% 30")


@pytest.mark.long
def test_the_loop_before_the_diff_runs():
    code = program("-").replace("optimizer.step()", "optimizer.step(); step = 0") + AFTER
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=LIMIT, check=False
    )
    assert done.returncode == 0, done.stderr


def test_the_loop_after_the_diff_runs_on_two_ranks_and_goes_on_with_one(environ, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(program("+").replace("runs/mine", str(tmp_path / "mine")) + AFTER)
    printed = []
    for ranks in (2, 1):  # it may go on with fewer
        folder = tmp_path / str(ranks)
        folder.mkdir()
        with Launch(ranks, [str(script)], (), (), environ, folder) as started:
            ended = started.finish()
        assert ended.code == 0, ended
        printed.append({line[4:] for line in ended.output})
    assert len(printed[0]) == 1 and printed[0].pop().startswith("steps 100 ")
    assert printed[1].pop().startswith("steps 100 ")  # from 90 on: the rest of the last epoch
    assert not printed[1]
