"""`DistributedOptimizer` and its parts. Read `optimizer` first, then `coordinator`."""

from functools import partial

from mpitrain import _compat

__getattr__ = partial(_compat.moved_module, __name__)
