"""The commands read what 0.5.0 has stored.

With that commit, released/run-654d7924 was written by running `train` twice, as
`mpitrain launch -n 2 --run-dir run --max-restarts 1 train.py`, and its table.json by
`mpitrain tune -n 2`. The first start was warned of its end after step 3. Never write them anew.
"""

import os
import shutil
import signal
from pathlib import Path

import pytest

import mpitrain as mt
from mpitrain.cli import inspect
from mpitrain.cli.launcher import why
from mpitrain.cli.reports import report
from mpitrain.comm import table
from mpitrain.runtime.preemption import outcome

RELEASED = Path(__file__).parents[1] / "released"
CHECKPOINTS = sorted(
    path for name in ("runs", "loops") for path in RELEASED.glob(f"{name}-654d7924/*/step-*.h5")
)


@pytest.fixture
def run(tmp_path):
    return shutil.copytree(RELEASED / "run-654d7924", tmp_path / "run")


def test_every_checkpoint_verifies():
    assert len(CHECKPOINTS) == 19
    for path in CHECKPOINTS:
        assert inspect.main(["verify", str(path)]) == 0, path


def test_a_run_directory_tells_its_starts_and_its_end(run):
    assert outcome.read(run)[0] == "done"
    assert outcome.starts(run) == [0, 4]
    assert [line.partition(" on ")[0] for line in why.report(str(run))] == ["rank 0", "rank 1"]


def test_a_run_is_reported(run, capsys):
    assert report.main([str(run)]) == 0
    printed = capsys.readouterr().out
    for text in "step 8, loss 0.125", "0 restarts in 2 launches", "4 to 8", "ended: done":
        assert text in printed


def test_a_tuning_table_is_read(run):
    measured = table.read(run / "table.json")
    assert measured.machine.intra.alpha > 0
    assert {row[0] for row in measured.best} == {"all_reduce"}


def train():
    comm = mt.init()
    with mt.Checkpoints("run/checkpoints") as checkpoints:
        step = checkpoints.load(extra={})
        while step < 8 and not mt.should_stop():
            step += 1
            mt.note_step(step)
            mt.record("run", step, loss=1 / step)
            if step == 3 and comm.rank == 0:
                os.kill(os.getpid(), signal.SIGUSR1)
        checkpoints.save(step, extra={"step": step})


if __name__ == "__main__":
    train()
