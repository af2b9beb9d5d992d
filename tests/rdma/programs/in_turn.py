"""Runs the programs that share a launch."""

import runpy
from pathlib import Path

for program in "all_reduce.py", "fork.py", "shared_files.py":
    runpy.run_path(str(Path(__file__).with_name(program)), run_name="__main__")
