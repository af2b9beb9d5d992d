"""No rank returns while a peer still touches its buffer: random delays under AddressSanitizer."""

import runpy
import subprocess
from pathlib import Path

import pytest

HERE = Path(__file__).resolve().parent
NATIVE = HERE.parents[2] / "native"
SOURCES = "in_place slots exchanges all_to_all single_copy runner runs distance bulk choose folds"


@pytest.mark.long
def test_a_buffer_may_be_freed_when_the_call_returns_and_not_before(tmp_path):
    build, program = runpy.run_path(str(NATIVE / "build.py")), tmp_path / "random_delays"
    flags = [*build["FLAGS"], *build["SANITIZE"], "-O0", "-DMT_VARIANT=plain", f"-I{NATIVE}"]
    sources = [HERE / "random_delays.c", *(NATIVE / f"{name}.c" for name in SOURCES.split())]
    subprocess.run([*build["compiler"](), *flags, *sources, "-o", program], check=True, timeout=120)
    right, wrong = (
        subprocess.run([program, *words], capture_output=True, text=True, timeout=60)
        for words in ([], ["impatient"])
    )
    assert (right.returncode, right.stderr) == (0, "")
    assert 50 < int(right.stdout) < 110  # of 120 calls were in place, the others used the slots
    assert "heap-use-after-free" in wrong.stderr
