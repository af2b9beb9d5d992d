"""Loads libmpitrain.so, the optional native part of the package."""

import ctypes
from pathlib import Path
from typing import Any

from mpitrain.config import environment

BUILT = Path(__file__).resolve().parents[1] / "_native" / "libmpitrain.so"


def load_library(signatures: Any, path: str | Path = "", abi: int = 0) -> tuple[Any, str | None]:
    """Return (library, None) with each (name, restype, argtypes) declared, or (None, why not)."""
    path = str(path or environment().native or BUILT)
    try:
        library = ctypes.CDLL(path)
        if abi and (found := library.mt_abi()) != abi:
            return None, f"{path} has interface {found}, this mpitrain needs {abi}; rebuild it"
        for name, restype, argtypes in signatures:
            getattr(library, name).restype, getattr(library, name).argtypes = restype, argtypes
    except (OSError, AttributeError) as error:
        exists = Path(path).exists()
        return None, f"cannot load {path}: {error}" if exists else f"{path} does not exist"
    return library, None
