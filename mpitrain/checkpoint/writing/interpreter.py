"""The command that starts a fresh interpreter which finds the modules that this one finds."""

import json
import sys
from pathlib import Path

PACKAGES = str(Path(__file__).resolve().parents[3])  # where mpitrain lies


def command(code, *arguments):
    """Return a command that runs `code`; its sys.argv[1:] are the arguments.

    mpitrain is found although a launcher has put the program's folder in the place of its own.
    """
    path = sys.path + [PACKAGES] * (PACKAGES not in sys.path)
    boot = "import sys, json; sys.path[:] = json.loads(sys.argv.pop(1)); " + code
    return [sys.executable, "-c", boot, json.dumps(path), *arguments]
