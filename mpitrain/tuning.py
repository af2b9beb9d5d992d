"""`mpitrain launch -n 2 -m mpitrain.tuning ...`: the command `mpitrain tune`, in ranks."""

import sys

from mpitrain.cli.tuning.main import run

sys.exit(run(sys.argv[1:]))
