"""Locks the staged environment, points the search paths to it, and executes a module in it.

    COPY/bin/python -m mpitrain.cli.launcher.stage_env.enter ORIGINAL -m MODULE ARGUMENT ...

A new process image is needed, because the dynamic loader reads LD_LIBRARY_PATH only once.
"""

import fcntl
import os
import sys

from mpitrain import config
from mpitrain.cli.launcher.stage_env.archive import name_in
from mpitrain.runtime import arguments

# Not every variable: what a program writes to a path in the copy would be lost.
SEARCH_PATHS = {"PATH", "LD_LIBRARY_PATH", "PYTHONPATH", "VIRTUAL_ENV", "CONDA_PREFIX"}


def main(original: str, option: str, module: str, *words: str) -> None:
    def relocate(path: str) -> str:
        name = name_in(original, path) if os.sep in path else None
        return os.path.normpath(os.path.join(sys.prefix, name)) if name else path

    lock = os.open(sys.prefix, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    os.set_inheritable(lock, True)
    environ = config.child_environment()
    for name in SEARCH_PATHS & environ.keys():
        environ[name] = os.pathsep.join(map(relocate, environ[name].split(os.pathsep)))
    program = arguments.restore(words)
    if module == "mpitrain.start":  # the script or executable may be in the environment too
        index = int(program[0] == "--")
        program[index] = relocate(program[index])
    argv = [sys.executable, option, module, *arguments.protect(program)]
    os.execve(sys.executable, argv, environ)


if __name__ == "__main__":
    main(*sys.argv[1:])
