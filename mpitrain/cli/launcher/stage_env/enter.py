"""Checks and locks the staged environment, and executes a Python command in it.

    COPY/bin/python -m mpitrain.cli.launcher.stage_env.enter ORIGINAL PYTHON -m MODULE ARGUMENT ...

A new process image is needed, because the dynamic loader reads LD_LIBRARY_PATH only once.
"""

import os
import sys
from pathlib import Path

from mpitrain import config
from mpitrain.cli.launcher.stage_env import copies
from mpitrain.cli.launcher.stage_env.archive import name_in
from mpitrain.runtime import arguments

# Not every variable: what a program writes to a path in the copy would be lost.
SEARCH_PATHS = {"PATH", "LD_LIBRARY_PATH", "PYTHONPATH", "VIRTUAL_ENV", "CONDA_PREFIX"}
LOST = "mpitrain: the staged environment on {} is lost; using {}, which may have changed since"


def main(original: str, python: str, option: str, module: str, *words: str) -> None:
    def relocate(path: str) -> str:
        name = name_in(original, path) if os.sep in path else None
        return os.path.normpath(os.path.join(sys.prefix, name)) if name else path

    copies.hold(Path(sys.prefix))
    is_rank = module == "mpitrain.start"
    if is_rank and not copies.is_valid(Path(sys.prefix)):  # a restart may come days later
        print(LOST.format(os.uname().nodename, original), file=sys.stderr, flush=True)
        os.execv(python, [python, option, module, *words])
    environ = config.child_environment()
    for name in SEARCH_PATHS & environ.keys():
        environ[name] = os.pathsep.join(map(relocate, environ[name].split(os.pathsep)))
    program = arguments.restore(words)
    if is_rank:  # the script or executable may be in the environment too
        index = int(program[0] == "--")
        program[index] = relocate(program[index])
    argv = [sys.executable, option, module, *arguments.protect(program)]
    os.execve(sys.executable, argv, environ)


if __name__ == "__main__":
    main(*sys.argv[1:])
