"""Deprecated; exists only so that programs that import it still run."""

import importlib
from collections.abc import Callable
from types import ModuleType


def leave_asleep() -> None:
    """Do nothing."""


def when_awake(act: Callable[[ModuleType], None]) -> None:
    """Import torch._dynamo and call `act` with it."""
    act(importlib.import_module("torch._dynamo"))
