"""`mpitrain launch -n 8 -m mpitrain.preflight ...`: `mpitrain preflight`, in ranks."""

import sys

from mpitrain.cli.preflight.main import run

sys.exit(run(sys.argv[1:]))
