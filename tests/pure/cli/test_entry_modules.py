"""Batch scripts start modules by name, also the scripts that earlier releases have written."""

import subprocess
import sys

import pytest


@pytest.mark.long
@pytest.mark.parametrize("module", ["bench", "preflight", "tuning"])
def test_python_runs_a_module_of_the_batch_scripts(module):
    command = [sys.executable, "-m", f"mpitrain.{module}", "--help"]
    assert "usage: mpitrain" in subprocess.check_output(command, text=True, timeout=200)
