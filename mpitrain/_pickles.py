"""Supplies the former modules of classes that users' pickles name."""

import sys
from functools import partial
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

_QUANTIZERS = "compressors.quantizers"
_UNSYNCED_WARNING = "synchronizers.local_steps.local_base:UnsyncedWarning"

# Former module: {name: its module today, with ":NAME" if it has another name}
FORMER_MODULES = {
    "compressors.agreed": dict.fromkeys(["RandomK", "ScaleCom"], "compressors.shared_indices"),
    "compressors.integers": dict.fromkeys(["Int4", "Int8"], _QUANTIZERS),
    "compressors.quantisers": dict.fromkeys(["Natural", "QSGD", "TernGrad"], _QUANTIZERS),
    "data.legacy_resume": {
        "EpochIterator": "data.plain_loop",
        "SchedulerTracker": "data.scheduler_tracker",
    },
    "loops": {"Pass": "data.plain_loop:EpochIterator"},
    "pace": {"Pace": "data.scheduler_tracker:SchedulerTracker"},
    "synchronizers.local_base": {"UnsyncedWarning": _UNSYNCED_WARNING},
    "synchronizers.own_model": {"OwnModel": _UNSYNCED_WARNING},
    "traffic": {"Traffic": "utils.traffic"},
}


def _find_class(classes: dict[str, str], name: str) -> Any:
    if name not in classes:
        raise AttributeError(name)
    module, _, new_name = classes[name].partition(":")
    return resolve_name(f"mpitrain.{module}:{new_name or name}")


def install() -> None:
    """Put the former modules into `sys.modules`. They import nothing until a class is asked for."""
    for name, classes in FORMER_MODULES.items():
        module = sys.modules[f"mpitrain.{name}"] = ModuleType(f"mpitrain.{name}")
        vars(module)["__getattr__"] = partial(_find_class, classes)
