"""What `pip install .` puts into the package, by the step of setup.py that gathers it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.long
def test_nothing_of_an_older_installation_is_packed_again(tmp_path):
    package = tmp_path / "build" / "mpitrain"
    old = [package / "gone.py", package / "_native" / "libmpitrain.so", package / "jobs" / "gone"]
    for file in old:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    (tmp_path / "bin").mkdir()
    environ = {name: value for name, value in os.environ.items() if name not in ("CC", "NVCC")}
    environ |= {"PATH": str(tmp_path / "bin"), "CUDA_HOME": str(tmp_path)}  # without a compiler
    told = subprocess.run(
        [sys.executable, "setup.py", "build_py", "--build-lib", package.parent],
        cwd=ROOT,
        env=environ,
        capture_output=True,
        text=True,
        timeout=100,
        check=True,
    ).stderr
    assert "native part not built: no C compiler" in told
    assert (package / "errors.py").exists() and (package / "jobs" / "train_text.py").exists()
    assert not any(file.exists() for file in old)
