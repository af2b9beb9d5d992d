"""Measure the emulated nodes as `mpitrain tune` does. Arguments: its options."""

import sys

from mpitrain.cli.tuning.main import run

sys.exit(run(sys.argv[1:]))
