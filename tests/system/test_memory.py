"""The peak memory of a rank with each schedule and method, from `mpitrain bench memory`.

Peaks are in copies of the model, and are compared with plain torch in the same processes.
"""

import re
import sys

import pytest
from launched import Launch, execute

SLACK = 0.6  # less than a copy: shared memory and the parts in flight


def peaks(ranks, methods, environ, folder, *options):
    """Return the columns of the table by method."""
    command = [sys.executable, "-m", "mpitrain", "bench", "memory", "-n", str(ranks), *options]
    command += ["--methods", ",".join(["alone", *methods])]
    done = execute(*command, environ=environ, cwd=folder, timeout=140)
    assert done.returncode == 0 and "no step after" not in done.stderr, done.stderr
    assert not list(folder.glob("bench-memory-*"))
    rows = re.findall(r"^(\S+)((?: +\d+\.\d\d)+)$", done.stdout, re.MULTILINE)
    return {method: [float(cell) for cell in cells.split()] for method, cells in rows}


@pytest.mark.long
def test_each_method_takes_only_its_copies_of_the_model(environ, tmp_path):
    copies = {"dear": 0, "local_sgd(every=2)": 1, "diloco(every=2,shard_state=True)": 1.5, "asp": 2}
    found = peaks(2, copies, environ, tmp_path, "--no-resume", "--layers", "20", "--steps", "4")
    (alone,) = found["alone"]
    assert 4 <= alone < 4 + SLACK
    assert all(found[name][0] < alone + more + SLACK for name, more in copies.items()), found


@pytest.mark.long
def test_a_method_under_ddp_is_measured_in_training_evaluation_save_and_resume(environ, tmp_path):
    options = "--model=llama", "--layers=4", "--width=256", "--steps=2", "--evaluate"
    found = peaks(2, ["ddp+diloco(every=2)", "ddp"], environ, tmp_path, *options)
    assert [len(columns) for columns in found.values()] == [4, 4, 4]
    assert 4 <= found["alone"][0] < 4 + SLACK
    more = [a - b for a, b in zip(found["ddp+diloco(every=2)"], found["ddp"], strict=True)]
    assert min(more) > 2 - 2 * SLACK, found  # the anchor and the outer momentum


@pytest.mark.rare
def test_no_schedule_keeps_a_second_copy_of_the_gradients(environ, tmp_path):
    schedules = "dear", "at_end", "wait_free", "priority"
    found = peaks(4, schedules, environ, tmp_path, "--no-resume", "--layers", "20")
    (alone,) = found["alone"]
    assert all(found[name][0] < alone + SLACK for name in schedules), found


@pytest.mark.rare
def test_dear_takes_less_than_plain_torch_by_a_quarter_of_the_state(environ, tmp_path):
    """Here shared memory counts once, and not on each rank as in the benchmark."""

    def total(mode):
        (tmp_path / mode).mkdir()
        with Launch(4, "memory.py", (mode,), (), environ, tmp_path / mode) as launched:
            ended = launched.finish()
        assert ended.code == 0, ended
        return map(int, re.search(r"peak (\d+) state (\d+)", "\n".join(ended.output)).groups())

    (plain, state), (dear, _) = total("plain"), total("dear")
    assert dear <= plain - state / 4


@pytest.mark.rare
def test_a_resumed_run_takes_no_more_than_a_new_one(environ, tmp_path):
    found = peaks(3, ["dense", "diloco(every=2)"], environ, tmp_path, "--steps", "4")
    assert len(found) == 3 and all(resumed < new + 0.3 for new, _, resumed in found.values()), found
