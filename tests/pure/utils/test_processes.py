"""The parser of /proc/PID/stat, against what the kernel tells a parent."""

import os
import shutil
import signal
import subprocess

import pytest

from mpitrain.utils.processes import read_stat


def test_a_child_is_followed_to_its_end_whatever_its_name(tmp_path):
    program = tmp_path / os.fsdecode(b"a) Z 1 \xff")
    program.symlink_to(shutil.which("sh"))
    with subprocess.Popen([program, "-c", "read line"], stdin=subprocess.PIPE) as child:
        try:
            child.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, child.pid, os.WSTOPPED)
            assert read_stat(child.pid)[:2] == ("T", os.getpid())
        finally:
            child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert read_stat(child.pid) == ("Z", os.getpid(), signal.SIGKILL)
    with pytest.raises(OSError):
        read_stat(child.pid)
