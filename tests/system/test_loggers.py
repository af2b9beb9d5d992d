"""The blocks of docs/loggers.md keep one run in the real packages, across a stop and a crash.

logger_starts.py logs the number of the start as each value. Start 1 is stopped at step 3. Start 2
saves at step 7, logs up to step 9, and is killed. Start 3 finishes at step 12.
"""

import json
import sys

import pytest
from launched import PROGRAMS, execute
from pages import ROOT, blocks

pytestmark = [pytest.mark.long, pytest.mark.frameworks]
OFFLINE = {
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "WANDB_MODE": "offline",
    "WANDB_ERROR_REPORTING": "false",
}
QUICK = {"OMP_NUM_THREADS": "1", "WANDB_X_TRANSACTION_LOG_FLUSH_INTERVAL": "0.05"}


def points(steps, start):
    return [[step, start] for step in steps]


BEFORE_CRASH = points([1, 2, 3], start=1) + points([4, 5, 6, 7], start=2)
AFTER_CRASH = points([8, 9, 10, 11, 12], start=3)
EACH_STEP_ONCE = {"loss": BEFORE_CRASH + AFTER_CRASH, "error": [[4, 2], [8, 3], [12, 3]]}
WITH_UNDONE_STEPS = {
    "loss": BEFORE_CRASH + points([8, 9], start=2) + AFTER_CRASH,
    "error": [[4, 2], [8, 2], [8, 3], [12, 3]],
}


@pytest.fixture(scope="module")
def stored(shell, libraries, tmp_path_factory):
    """What each package holds in the end."""
    packages = list(ROOT.glob(".venv/recipes/loggers/lib/python*/site-packages"))
    assert packages, "MLflow and W&B are not installed: run `make recipes`"
    folder = tmp_path_factory.mktemp("loggers")
    # Without the developer's own settings, which may name a server.
    environ = {name: x for name, x in shell.items() if not name.startswith(("MLFLOW_", "WANDB_"))}
    environ |= OFFLINE | QUICK
    environ |= {"HOME": str(folder), "PYTHONPATH": f"{libraries['PYTHONPATH']}:{packages[0]}"}
    source = "".join(block.text for block in blocks("loggers.md", "python"))

    program = PROGRAMS / "logger_starts.py"
    ended = execute(sys.executable, program, source, environ=environ, cwd=folder, code=0)

    stored = json.loads((folder / "stored.json").read_text())
    assert stored["codes"] == [75, -9, 0], ended.stderr
    assert "a logger has failed" not in ended.stderr
    return stored


def test_tensorboard_shows_each_step_once_with_its_later_value(stored):
    assert stored["tensorboard"]["curves"] == EACH_STEP_ONCE


def test_mlflow_has_one_finished_run_with_the_values_of_all_starts(stored):
    assert stored["mlflow"] == {"curves": WITH_UNDONE_STEPS, "statuses": ["FINISHED"]}


def test_wandb_has_one_run_with_the_values_of_all_starts(stored):
    wandb = stored["wandb"]

    assert wandb["curves"] == WITH_UNDONE_STEPS
    assert wandb["ids"] == [wandb["ids"][0]] * 3
    assert wandb["axes"] == [["*", "step"]] * 3
    assert wandb["codes"] == [75, 0], "each start but the killed one must end its run"
