"""Imports torch and the frameworks without garbage collection, in processes that tests start.

Most of such a process's time goes into these imports, and a third of that into collections that
free nothing. Afterwards the collector runs as usual, and skips what has been imported.

Without a GPU, Triton and CUDA's bindings are hidden, as in torch's build for CPUs. torch would
import them in vain, and Triton would report the objects that the collector has skipped as leaks.
"""

import gc
import os
import sys
from functools import partial
from importlib.machinery import PathFinder

SLOW_MODULES = {"torch", "torch._dynamo", "transformers", "transformers.trainer", "lightning"}
GPU_FILES = "/dev/nvidiactl", "/dev/kfd", "/dev/dxg"


def execute_without_gc(execute, module):
    if not gc.isenabled():
        return execute(module)
    gc.disable()
    try:
        return execute(module)
    finally:
        gc.freeze()
        gc.enable()


class Finder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        spec = PathFinder.find_spec(name, path) if name in SLOW_MODULES else None
        if spec is None or spec.origin is None:
            return None
        spec.loader.exec_module = partial(execute_without_gc, spec.loader.exec_module)
        return spec


sys.meta_path.insert(0, Finder)
if not (os.environ.get("CUDA_STAND_IN") or any(map(os.path.exists, GPU_FILES))):
    sys.modules["triton"] = sys.modules["cuda"] = None
