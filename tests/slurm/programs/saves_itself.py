"""A program with checkpoints of its own and no signal handler: it finishes in its second start."""

import sys
import time
from pathlib import Path

checkpoint = Path(sys.argv[1], "mine")
if not checkpoint.exists():
    checkpoint.touch()
    time.sleep(600)
