"""The watch: what this rank is doing, and what became of the others."""

import importlib
from typing import Any


def __getattr__(name: str) -> Any:
    """Return what `watch` defines: for programs that import it from here."""
    if name.startswith("_"):
        raise AttributeError(name)
    return getattr(importlib.import_module(f"{__name__}.watch"), name)
