"""Run each argument as a `mpitrain` command in these ranks, which import torch only once."""

import sys

from mpitrain import cli

for command in sys.argv[1:]:
    if code := cli.main(command.split()):
        sys.exit(code)
    print(f"passed: {command}")
