"""Tells the user's code from library code, so that messages name the user's line."""

import os
import sys
import warnings

PACKAGE = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
LIBRARIES = (f"{PACKAGE}/", f"{os.path.dirname(os.__file__)}/", "<")


def is_library(path: str) -> bool:
    """Return whether `path` belongs to mpitrain, torch, Python or an installed package."""
    torch = [f"{folder}/" for folder in getattr(sys.modules.get("torch"), "__path__", ())]
    installed = "site-packages" in path or "dist-packages" in path
    found = installed or path.startswith((*LIBRARIES, *torch))
    return found and not path.startswith(f"{PACKAGE}/jobs/")  # the installed example program


def warn(text: str, category: type[Warning] = UserWarning) -> None:
    """Warn at the innermost line of the user's code."""
    frame, level = sys._getframe(1), 2
    while frame.f_back is not None and is_library(frame.f_code.co_filename):
        frame, level = frame.f_back, level + 1
    warnings.warn(text, category, stacklevel=level)
