"""Makes every warning of mpitrain, and every WARNING of its logger, fail a right program.

Use `quiet` around a case, or run a whole program with it: strict.py PROGRAM [ARGUMENT...]
"""

import logging
import os
import runpy
import sys
import warnings
from contextlib import contextmanager, suppress

from mpitrain.errors import MPITrainWarning
from mpitrain.utils.log import get_logger
from mpitrain.utils.user_code import warn


@contextmanager
def logged(level=logging.INFO):
    """Yield the list of this process's messages on the logger "mpitrain" at exactly `level`."""
    logger, handler, texts = logging.getLogger("mpitrain"), logging.Handler(level), []
    handler.emit = lambda record: texts.append(record.getMessage())
    handler.addFilter(lambda record: record.levelno == level)
    before = logger.level
    logger.setLevel(min(level, logger.getEffectiveLevel()))
    logger.addHandler(handler)
    try:
        yield texts
    finally:
        logger.removeHandler(handler)
        logger.setLevel(before)


@contextmanager
def quiet():
    """Fail if the block warns, or if it has changed filters or loggers so that it could not."""
    with warnings.catch_warnings(), logged(logging.WARNING) as texts:
        warnings.simplefilter("error", MPITrainWarning)
        try:
            yield
        except SystemExit:
            _check(texts)
            raise
        _check(texts)


def _check(texts):
    assert not texts, texts
    with suppress(MPITrainWarning):
        warn("a probe")
        raise AssertionError("the program has overridden the filter")
    get_logger("mpitrain.probe").warning("a probe")
    assert texts == ["a probe"], "the program has silenced the logger"


if __name__ == "__main__":
    del sys.argv[0]
    sys.path.insert(0, os.path.dirname(sys.argv[0]))
    with quiet():
        runpy.run_path(sys.argv[0], run_name="__main__")
