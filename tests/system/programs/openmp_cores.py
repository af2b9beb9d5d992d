"""Load torch's OpenMP as `import torch` would, and print the rank's cores before and after init."""

import ctypes
import os
from importlib.util import find_spec
from pathlib import Path

import mpitrain as mt

bundled = next(Path(find_spec("torch").origin).parent.glob("lib/libgomp*"), "libgomp.so.1")
ctypes.CDLL(str(bundled))
before = os.sched_getaffinity(0)
comm = mt.init()
masks = comm.all_gather_object((before, os.sched_getaffinity(0)))
if comm.rank == 0:
    shared = [bool(a & b) for a, b in zip(*masks, strict=True)]
    print("shared: {} {}".format(*shared))  # one write, or mpiexec may put its tag in between
