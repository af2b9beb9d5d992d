"""Too small a /dev/shm is named with its numbers, and a job that can run with it does."""

import os
import re
import shlex
import subprocess

import pytest
from launched import COMMAND, PROGRAMS, execute

from mpitrain.cli.launcher import command

pytestmark = pytest.mark.long
WARNING = r"/dev/shm on \S+ has \d+ MiB free, but 3 ranks need about \d+ MiB, .*--shm-size"


def launch_with(size, *arguments, environ):
    """Run `mpitrain launch` on 3 ranks with one core and a /dev/shm of its own."""
    mount = [
        "unshare",
        "-rm",
        "sh",
        "-ec",
        'mount -t tmpfs -o size=$0 shm /dev/shm; exec "$@"',
        size,
    ]
    if subprocess.run([*mount, "true"], capture_output=True).returncode and "CI" not in os.environ:
        pytest.skip("this user cannot mount a small file system")
    argv = [
        *mount,
        "taskset",
        "-c",
        str(min(os.sched_getaffinity(0))),
        *COMMAND,
        "launch",
        "-n",
        "3",
        *map(str, arguments),
    ]
    return execute(*argv, environ=environ)


def test_without_room_for_all_slots_the_job_runs_after_one_warning(environ):
    ended = launch_with("29m", PROGRAMS / "init.py", environ=environ)
    assert ended.returncode == 0 and ended.stdout.count("one of 3") == 3, ended
    assert len(re.findall(WARNING, ended.stderr)) == 1 and "slower messages" in ended.stderr


@pytest.mark.parametrize("who", ["launcher", pytest.param("rank", marks=pytest.mark.rare)])
def test_a_crash_for_lack_of_shared_memory_comes_with_the_numbers(environ, who):
    """With --by the launcher does not know where ranks run, so each node's first rank looks."""
    library = command.find_mpi()
    if library.vendor != "MPICH":
        pytest.skip("Open MPI looks at the free space itself")
    options = ["--by", shlex.join([command.own_mpiexec(library), "-n", "3"])] * (who == "rank")
    ended = launch_with("1m", *options, PROGRAMS / "init.py", environ=environ)
    first, *_, last = ended.stderr.splitlines()
    assert ended.returncode and re.search(WARNING, first) and "may crash" in first, ended
    assert first.startswith("mpitrain launch: ") == (who == "launcher")
    assert who == "rank" or re.search(f"the likely cause: {WARNING}", last), ended


def test_mapped_buffers_need_no_room_and_are_safe_after_an_interrupt_or_a_timeout(environ):
    environ = {**environ, "MPITRAIN_THREAD_LEVEL": "single"}
    ended = launch_with("64m", PROGRAMS / "mapped.py", environ=environ)
    assert "untouched: True" in ended.stdout and "copy their data" not in ended.stderr, ended
