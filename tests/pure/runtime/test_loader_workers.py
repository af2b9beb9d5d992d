"""What worker processes of a rank are sent: also what has no name to be found by."""

import io
import pickle
import subprocess
import sys
import threading

import pytest

from mpitrain.errors import UsageError
from mpitrain.runtime import loader_workers

PROGRAM = """
import multiprocessing

seed = 0

class Worker:
    @staticmethod
    def seed(value):
        global seed
        seed = value

def main():
    multiprocessing.set_start_method("forkserver")
    results, factor = multiprocessing.SimpleQueue(), 3
    class Local:
        def get(self):
            return factor * under_the_guard + seed
    process = multiprocessing.Process(
        target=lambda: (Worker.seed(100), results.put(Local().get())))
    process.start()
    print(results.get())
    process.join()

if __name__ == "__main__":
    under_the_guard = 14
    main()
"""


class Named:
    """Found by its name."""


def sent(value):
    """Return what a worker makes of it."""
    buffer = io.BytesIO()
    loader_workers._dump(value, buffer)
    return pickle.loads(buffer.getvalue())


def test_functions_travel_by_value_and_what_has_a_name_by_it():
    factor = 3
    double, found = sent((lambda x: factor * x, Named))
    assert double(2) == 6 and found is Named


@pytest.mark.long
def test_a_worker_runs_what_a_forked_one_would(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    ended = subprocess.run(
        [sys.executable, "-m", "mpitrain.start", tmp_path / "program.py"],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert ended.stdout == "142\n", ended.stderr


def test_what_cannot_travel_is_named_with_a_remedy(monkeypatch):
    with pytest.raises(UsageError, match=r"'_thread.lock'.*; create that object in the worker"):
        sent(threading.Lock())
    monkeypatch.setitem(sys.modules, "cloudpickle", None)  # as if it were not installed
    with pytest.raises(UsageError, match=r"<lambda>.*; install cloudpickle"):
        sent(lambda: 0)
