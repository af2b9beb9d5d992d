"""A Plan as the flat tables that native/runner.c reads: struct mt_plan and what it points to."""

import ctypes
from ctypes import Structure, c_int64, c_void_p
from itertools import pairwise

import numpy as np

from mpitrain.executors.runners.dtypes import OPS


class _Plan(Structure):
    """struct mt_plan."""

    _fields_ = [("rounds", c_void_p), ("messages", c_void_p), ("folds", c_void_p),
                ("sources", c_void_p), ("n_rounds", c_int64), ("dtype", c_int64), ("op", c_int64),
                ("size", c_int64), ("prescale", c_int64), ("scratch_nbytes", c_int64),
                ("most_messages", c_int64), ("most_sources", c_int64), ("out_of_place", c_int64),
                ("rank", c_int64)]


class Tables:
    """A Plan in the flat tables of struct mt_plan; `messages` has the peers in its first column."""

    def __init__(self, plan):
        messages, folds, sources = [], [], []
        starts = [(0, 0, 0)]
        for receives, sends, folded in plan.rounds:
            starts[-1] = len(messages), len(messages) + len(receives), len(folds)
            messages += receives
            messages += sends
            for target, count, places, divide, after in folded:
                folds.append((target, count, len(sources), len(places), divide, after))
                sources += places
            starts.append((len(messages), len(messages), len(folds)))
        self.messages = _table(messages, 4)
        self._kept = _table(starts, 3), self.messages, _table(folds, 6), _table(sources, 1)
        widest = max((end[0] - begin[0] for begin, end in pairwise(starts)),
                     default=0)
        self._plan = _Plan(*(table.ctypes.data for table in self._kept), len(plan.rounds),
                           plan.dtype.code, OPS[plan.op or "sum"], plan.size,
                           plan.count if plan.prescale else 0, plan.scratch_nbytes, widest,
                           max((fold[3] for fold in folds), default=0), plan.out_of_place,
                           plan.rank)
        self.address = ctypes.addressof(self._plan)


def _table(rows, width):
    return np.array(rows, np.int64).reshape(-1, width)
