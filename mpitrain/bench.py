"""`mpitrain launch -n 2 -m mpitrain.bench all_reduce ...`: `mpitrain bench`, in ranks."""

import sys

from mpitrain.cli.bench.main import main

sys.exit(main(sys.argv[1:]))
