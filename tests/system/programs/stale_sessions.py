"""Run `mpitrain` as if each mpiexec that it starts had the pid of a killed one of Open MPI."""

import os
import runpy
from pathlib import Path


def leave_session():
    session = Path(os.environ["TMPDIR"], f"ompi.{os.getpid()}")
    session.mkdir(0o700)
    host = os.uname().nodename.partition(".")[0]
    (session / f"pmix.{host}.tool").touch()


os.register_at_fork(after_in_child=leave_session)
runpy.run_module("mpitrain", run_name="__main__")
