"""Runs FOLDER/CASE/train.py for each case, in that directory: in_turn.py FOLDER CASE...

What rank R prints goes to the file output.R there. See support/shared_launch.py.
"""

import os
import runpy
import sys
from contextlib import redirect_stdout
from pathlib import Path
from unittest import mock

for case in sys.argv[2:]:
    os.chdir(Path(sys.argv[1], case))
    with open(f"output.{os.environ['RANK']}", "w") as output, redirect_stdout(output):
        with mock.patch.dict(os.environ):
            runpy.run_path("train.py", run_name="__main__")
    print(f"passed: {case}", flush=True)
