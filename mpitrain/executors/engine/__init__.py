"""The progress engine, which advances the operations of all channels and makes all MPI calls."""

import importlib
from typing import Any


def __getattr__(name: str) -> Any:
    """Forward to `engine.py`, which released programs import under this name."""
    if name.startswith("_"):
        raise AttributeError(name)
    return getattr(importlib.import_module(f"{__name__}.engine"), name)
