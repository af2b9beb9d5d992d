"""Attributes warnings to the line of the user's program that caused them."""

import contextlib
import os
import sys
import warnings

import torch

LIBRARIES = (
    os.path.dirname(os.path.dirname(__file__)) + os.sep,
    os.path.dirname(torch.__file__) + os.sep,
    contextlib.__file__,
)


def warn(text: str, category: type[Warning] = UserWarning) -> None:
    """Warn at the innermost line outside mpitrain and torch."""
    frame, level = sys._getframe(1), 2
    while frame.f_back is not None and frame.f_code.co_filename.startswith(LIBRARIES):
        frame, level = frame.f_back, level + 1
    warnings.warn(text, category, stacklevel=level)
