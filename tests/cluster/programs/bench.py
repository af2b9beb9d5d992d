"""`mpitrain bench` of a collective in ranks that are there already: arguments as after `bench`."""

import os
import sys

os.environ["GLOO_SOCKET_IFNAME"] = "eth0"  # its guess by host name is wrong in a namespace

from mpitrain.cli.bench import collective  # noqa: E402

sys.exit(collective.main(sys.argv[1:]))
