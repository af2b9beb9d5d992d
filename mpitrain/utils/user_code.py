"""Tells the user's code from library code, so that messages name the user's line."""

import os
import sys
import warnings

from mpitrain.errors import MPITrainUserWarning
from mpitrain.utils.log import copy_warning

PACKAGE = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
LIBRARIES = (f"{PACKAGE}/", f"{os.path.dirname(os.__file__)}/", "<")


def is_library(path: str) -> bool:
    """Return whether `path` belongs to mpitrain, torch, Python or an installed package."""
    torch = [f"{folder}/" for folder in getattr(sys.modules.get("torch"), "__path__", ())]
    installed = "site-packages" in path or "dist-packages" in path
    found = installed or path.startswith((*LIBRARIES, *torch))
    return found and not path.startswith(f"{PACKAGE}/jobs/")  # the installed example program


def warn(text: str, category: type[Warning] = MPITrainUserWarning, stacklevel: int = 0) -> None:
    """Warn at the innermost line of the user's code, or at `stacklevel` as `warnings.warn` does."""
    frame, level = sys._getframe(1), 1
    while frame.f_back is not None and is_library(frame.f_code.co_filename):
        frame, level = frame.f_back, level + 1
    warnings.warn(text, category, stacklevel=(stacklevel or level) + 1)
    copy_warning(text, category)
