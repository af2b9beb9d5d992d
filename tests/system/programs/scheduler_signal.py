"""Signals a rank as a scheduler does."""

import os
import subprocess

import psutil


def signal_every_process(number):
    """Signal this process and its descendants. torch's workers treat their parent's differently."""
    pids = [child.pid for child in psutil.Process().children(recursive=True)]
    subprocess.run(f"kill -{number:d} {' '.join(map(str, pids))}", shell=True, capture_output=True)
    os.kill(os.getpid(), number)
