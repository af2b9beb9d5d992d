"""These tests start their own ranks.

tests/gpu/cuda/stand_in/run.sh -m pytest tests/gpu/simulated
"""

import os

import pytest


def pytest_runtest_setup():
    if not os.environ.get("CUDA_STAND_IN"):
        pytest.skip("needs the simulated CUDA driver: use tests/gpu/cuda/stand_in/run.sh")
