"""The watchdog, which publishes this rank's status and detects failed or deadlocked ranks."""

import importlib
from typing import Any


def __getattr__(name: str) -> Any:
    """Forward to `watch.py`, which released programs import under this name."""
    if not name[0].isupper():  # such as a module that is being imported
        raise AttributeError(name)
    return getattr(importlib.import_module(f"{__name__}.watch"), name)
