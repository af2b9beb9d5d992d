"""Tells a program's own `import mpitrain` from the one that every `import torch` makes.

torch imports the package for its backend, also in programs that do not use mpitrain, and those must
stay unchanged. A later `import mpitrain` would find it in `sys.modules`, and run none of our code.
So the package leaves `sys.modules` after torch's import, and the program's import brings it back.
"""

import copy
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

PACKAGE = "mpitrain"
_is_by_torch = False


def begin() -> None:
    """Prepare a program that uses mpitrain, unless it is torch that imports the package."""
    global _is_by_torch
    spec = getattr(sys.modules.get("torch"), "__spec__", None)
    _is_by_torch = getattr(spec, "_initializing", False)
    if not _is_by_torch:
        _prepare()


def await_program() -> None:
    """Wait for the program's own import, if so far only torch has imported the package."""
    global _is_by_torch
    if _is_by_torch:
        _is_by_torch = False
        sys.meta_path.insert(0, _Importer(sys.modules.pop(PACKAGE)))


def _prepare() -> None:
    from mpitrain import config
    from mpitrain.runtime import worker_signals

    worker_signals.install()  # a loader's workers may start before any call of ours
    if (size := config.accelerate_size()) > 1:
        from mpitrain.runtime import launch

        launch.select_cpus_for_accelerate(size)


class _Importer:
    """Imports the `package` that has run already, once."""

    def __init__(self, package: ModuleType) -> None:
        self._package = package

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname != PACKAGE or self._package.__spec__ is None:
            return None
        spec = copy.copy(self._package.__spec__)
        spec.loader = self  # type: ignore[assignment]
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, placeholder: ModuleType) -> None:
        sys.modules[PACKAGE] = self._package
        sys.meta_path.remove(self)
        _prepare()
