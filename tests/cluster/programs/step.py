"""`mpitrain bench step` in ranks that are there already: arguments as after `mpitrain bench step`.

DDP's gloo is told the interface, for its guess by host name is wrong in a namespace.
"""

import os
import sys

os.environ["GLOO_SOCKET_IFNAME"] = "eth0"

from mpitrain.cli.bench import step  # noqa: E402

sys.exit(step.main(["step", *sys.argv[1:]]))
