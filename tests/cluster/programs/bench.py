"""`mpitrain bench` in ranks that are there already: arguments as after `bench`."""

import os
import sys

os.environ["GLOO_SOCKET_IFNAME"] = "eth0"  # its guess by host name is wrong in a namespace

from mpitrain.cli.bench.main import main  # noqa: E402

sys.exit(main(sys.argv[1:]))
