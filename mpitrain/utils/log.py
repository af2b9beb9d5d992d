"""The logger "mpitrain", and how it works together with the filters of `warnings`."""

import logging
import sys
import warnings

from mpitrain.errors import MPITrainUserWarning, MPITrainWarning

ROOT = logging.getLogger("mpitrain")
_copied: set[str] = set()


def get_logger(name: str) -> logging.Logger:
    """Return a logger below ROOT that obeys the filters which name a category of ours."""
    logger = logging.getLogger(name)
    logger.addFilter(_passes_filters)
    return logger


def note(text: str, level: int = logging.WARNING) -> None:
    """Write a line to stderr, or log it if the program has configured ROOT."""
    if ROOT.handlers or ROOT.level:
        get_logger("mpitrain.runtime").log(level, "%s", text)
    elif _find_action(text, MPITrainUserWarning, MPITrainWarning) != "ignore":
        write_line(text)


def write_line(text: str) -> None:
    sys.stderr.write(f"{text}\n")  # in one piece, because ranks share the stream
    sys.stderr.flush()


def copy_warning(text: str, category: type[Warning]) -> None:
    """Give a warning to ROOT's handlers, except those of the console, where Python shows it."""
    if ROOT.handlers and text not in _copied and _find_action(text, category, Warning) != "ignore":
        _copied.add(text)
        record = ROOT.makeRecord(ROOT.name, logging.WARNING, "", 0, text, (), None)
        for handler in ROOT.handlers:
            is_console = getattr(handler, "stream", None) in (sys.stdout, sys.stderr)
            is_console |= hasattr(handler, "console")  # as Rich's
            if max(ROOT.level, handler.level) <= logging.WARNING and not is_console:
                handler.handle(record)


def _passes_filters(record: logging.LogRecord) -> bool:
    action = _find_action(record.getMessage(), MPITrainUserWarning, MPITrainWarning)
    return action != "ignore" or record.levelno != logging.WARNING


def _find_action(text: str, category: type[Warning], base: type[Warning]) -> str:
    """Return the action of the first filter that matches, of those for subclasses of `base`."""
    for action, pattern, kinds, module, _ in warnings.filters:
        named = kinds if isinstance(kinds, tuple) else (kinds,)
        applies = any(issubclass(category, kind) and issubclass(kind, base) for kind in named)
        if applies and module is None and (pattern is None or pattern.match(text)):
            return action
    return "default"
