"""What runs first in a rank: the program runs as Python runs it, and says what has ended it."""

import json
import os
import subprocess
import sys

import pytest

from mpitrain import config, start
from mpitrain.errors import UsageError


def wrong(_=None):
    config.check_choice("algorithm", "rnig", ("ring",))


def through_a_library():
    json.loads("{}", object_hook=lambda _: config.check_choice("op", "avg", ("mean",)))


@pytest.mark.parametrize("call, place", [(wrong, "wrong"), (through_a_library, "<lambda>")])
def test_an_error_of_use_is_placed_at_the_programs_own_line(call, place):
    with pytest.raises(UsageError) as caught:
        call()
    line = call.__code__.co_firstlineno + 1
    assert start._place(caught.value) == f"; at test_start.py:{line} in {place}"


def test_an_error_before_the_program_has_no_place():
    with pytest.raises(UsageError) as caught:
        wrong()
    error = caught.value
    while error.__traceback__.tb_frame.f_code.co_filename == __file__:
        error.__traceback__ = error.__traceback__.tb_next
    assert start._place(error) == ""


def started(*program, folder=None, **variables):
    """Return what a program prints that is started as a rank."""
    environ = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("MPITRAIN_", "PYTHON"))
    }
    return subprocess.run(
        [sys.executable, "-m", "mpitrain.start", *program],
        env={**environ, **variables},
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    ).stdout


def test_a_program_finds_modules_where_python_looks_for_them(tmp_path):
    for folder in ("source", "run", "library"):
        (tmp_path / folder).mkdir()
    (tmp_path / "source" / "near.py").write_text("")
    (tmp_path / "library" / "far.py").write_text("")
    (tmp_path / "source" / "train.py").write_text("import near, far; print('found')")
    (tmp_path / "run" / "train.py").symlink_to("../source/train.py")
    library = str(tmp_path / "library")
    assert started(tmp_path / "run" / "train.py", PYTHONPATH=library) == "found\n"
    (tmp_path / "source" / "train.py").write_text("import far; print('found')")
    assert (
        started(tmp_path / "run" / "train.py", PYTHONPATH=library, PYTHONSAFEPATH="1") == "found\n"
    )


def test_a_program_finds_what_lies_beside_it_also_from_elsewhere(tmp_path):
    (tmp_path / "program.py").write_text("import os; os.chdir('/'); print(open(__file__).read())")
    assert "chdir" in started("program.py", folder=tmp_path)


@pytest.mark.parametrize("words", [["program.py"], ["-m", "program"]])
def test_what_a_program_has_defined_can_be_pickled_when_it_has_ended(tmp_path, words):
    (tmp_path / "program.py").write_text("""
import pickle, sys, threading, time
class State: pass
def save():
    main.join()
    print(type(pickle.loads(pickle.dumps(State()))).__name__)
main = threading.main_thread()
threading.Thread(target=save).start()
sys.exit()
""")
    assert started(*words, folder=tmp_path) == "State\n"


def test_a_program_may_choose_how_its_workers_start(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(
        "import multiprocessing as mp\nmp.set_start_method('spawn'); print(mp.get_start_method())"
    )
    assert started(program) == "spawn\n"


def test_the_folder_of_temporary_files_may_have_a_long_path(tmp_path):
    folder = tmp_path / ("long" * 25)
    folder.mkdir()
    program = tmp_path / "program.py"
    program.write_text("import tempfile; print(tempfile.gettempdir())")
    assert started(program, TMPDIR=str(folder)) == f"{folder}\n"


@pytest.mark.long
def test_a_group_counts_as_joined_after_its_end(tmp_path):
    (tmp_path / "joins.py").write_text(
        "import sys, types, torch.distributed as dist\n"
        "from mpitrain.start import _was_alone\n"
        "for used in (True, False):\n"
        "    sys.modules['mpi4py.MPI'] = types.SimpleNamespace(Is_initialized=lambda: used)\n"
        "    print(_was_alone())\n"
        "del sys.modules['mpi4py.MPI']\n"
        "dist.init_process_group('gloo', store=dist.HashStore(), rank=0, world_size=1)\n"
        "dist.destroy_process_group()\n"
        "print(_was_alone())\n"
    )
    assert started("joins.py", folder=tmp_path).split() == ["False", "True", "False"]
