"""Makes every warning of mpitrain, and every WARNING of its logger, fail a right program.

A program that runs many cases uses `quiet`. A whole launch gets `quiet_processes`.
"""

import atexit
import logging
import os
import warnings
from contextlib import ExitStack, contextmanager
from pathlib import Path

from mpitrain.errors import MPITrainWarning

VARIABLE = "TEST_QUIET_FOLDER"  # sitecustomize.py reads it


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
    from mpitrain.utils.log import get_logger
    from mpitrain.utils.user_code import warn

    with warnings.catch_warnings(), logged(logging.WARNING) as texts:
        warnings.simplefilter("error", MPITrainWarning)
        yield
        assert not texts, texts
        get_logger("mpitrain.probe").warning("a probe")
        assert texts == ["a probe"], "the program has silenced the logger"
        try:
            warn("a probe")
        except MPITrainWarning:
            return
        raise AssertionError("the program has overridden the filter")


@contextmanager
def quiet_processes(folder, ranks):
    """Yield the variables for launches. So many of their ranks must reach a quiet exit."""
    folder.mkdir()
    yield {VARIABLE: str(folder)}
    assert [path.read_text() for path in folder.iterdir()] == ["quiet"] * ranks


def quiet_until_exit():
    """Keep this process quiet, and leave a file that says whether it was, if it is a rank."""
    stack = ExitStack()
    stack.enter_context(quiet())

    def report():
        verdict = "quiet"
        try:
            stack.close()
        except AssertionError as error:
            verdict = str(error)
        if "RANK" in os.environ:
            Path(os.environ[VARIABLE], str(os.getpid())).write_text(verdict)

    atexit.register(report)
