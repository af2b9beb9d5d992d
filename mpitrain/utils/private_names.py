"""Looks up the private names of other libraries, so that a missing one costs only its feature.

Each library has one module that declares the names that a feature needs, beside the code that uses
them. An owner is a path for `pkgutil.resolve_name`. With "()" behind a class, the names are
attributes of its objects. Those are found missing only when they are used, because creating an
object may need a process group or a GPU; a test looks for them in the library's source.
"a|b" stands for a name that differs between the supported versions.
"""

import functools
import pkgutil
import re
import sys
from collections import defaultdict
from collections.abc import Callable
from operator import attrgetter
from typing import Any, TypeVar, cast

from mpitrain.errors import NotInThisVersion
from mpitrain.utils.log import get_logger

Function = TypeVar("Function", bound=Callable[..., Any])

# Library: the module with its private names, and the newest version that was tested.
LIBRARIES = {
    "torch": ("mpitrain.utils.torch_compat", "2.16"),
    "h5py": ("mpitrain.data.hdf5_files", "3.16"),
    "lightning": ("mpitrain.lightning.internals", "2.6"),
    "pytorch_lightning": ("mpitrain.pytorch_lightning.internals", "2.6"),
    "transformers": ("mpitrain.transformers.internals", "5.27"),
    "accelerate": ("mpitrain.optim.hooks.accelerate_state", "1.16"),
}
FEATURES: dict[str, list[tuple[str, str]]] = defaultdict(list)  # feature: (owner, name)


def declare(feature: str, owner: str, names: str) -> None:
    """Record that `feature` needs these names, separated by spaces. Nothing is looked up."""
    FEATURES[feature] += [(owner, name) for name in names.split()]


def find_problem(feature: str) -> str:
    """Return which of a feature's names are missing and what to do, or "" if all exist."""
    missing = [".".join(pair) for pair in FEATURES[feature] if not _exists(*pair)]
    return _describe_missing(feature, missing) if missing else ""


def _describe_missing(feature: str, missing: list[str]) -> str:
    library = re.split("[.:]", missing[0])[0]
    version = getattr(sys.modules.get(library), "__version__", "")
    return (
        f"{feature} needs {', '.join(missing)}, which {library} {version} lacks: install "
        f"{library} {LIBRARIES[library][1]}, or a newer mpitrain"
    )


@functools.cache
def require(feature: str) -> None:
    """Raise NotInThisVersion if one of the feature's names is missing."""
    if problem := find_problem(feature):
        raise NotInThisVersion(problem)


@functools.cache
def is_available(feature: str) -> bool:
    """Return whether all names exist, for a feature that training can do without. Logs if not."""
    if problem := find_problem(feature):
        _log_once(problem)
    return not problem


@functools.cache
def _log_once(problem: str) -> None:
    get_logger(__name__).warning("mpitrain: %s; continuing without it", problem)


def needs(feature: str, owner: str, names: str, **otherwise: Any) -> Callable[[Function], Function]:
    """Declare a function's names. Without them it raises, or returns `default` if that is given."""
    declare(feature, owner, names)

    def decorate(function: Function) -> Function:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if otherwise and not is_available(feature):
                return otherwise["default"]
            require(feature)
            try:
                return function(*args, **kwargs)
            except AttributeError as error:
                if error.name not in re.split("[ |]", names):
                    raise
                problem = _describe_missing(feature, [f"{owner}.{error.name}"])
                if not otherwise:
                    raise NotInThisVersion(problem) from error
                _log_once(problem)
                return otherwise["default"]

        return cast(Function, call)

    return decorate


def getter(feature: str, path: str) -> Callable[[Any], Any]:
    """Return a function that reads the attribute at `path` from an object."""
    owner, _, name = path.rpartition(".")
    return needs(feature, owner, name)(attrgetter(name))


def lookup(feature: str, path: str, fallback: Any = None) -> Any:
    """Return the function or class at `path` itself, because a wrapper would cost time.

    If it is missing, return `fallback`, or a class that raises when it or a subclass is called.
    """
    owner, _, name = path.rpartition(".")
    declare(feature, owner, name)
    if _exists(owner, name):
        return getattr(pkgutil.resolve_name(owner), name)
    return fallback or type(name, (), {"__new__": lambda *_, **__: require(feature)})


def _exists(owner: str, name: str) -> bool:
    try:
        found = pkgutil.resolve_name(owner.removesuffix("()"))
    except ImportError, AttributeError:
        return False
    return owner.endswith("()") or any(hasattr(found, each) for each in name.split("|"))
