"""Runs the programs that share a launch. fork.py is first, so that it forks without torch."""

import runpy
import sys
from pathlib import Path

for program in ["fork.py"], ["shared_files.py"], ["saves.py", "saves2", "2"]:
    sys.argv[:] = program
    runpy.run_path(str(Path(__file__).with_name(program[0])), run_name="__main__")
