"""Looks up the private names of other libraries, so that a missing one costs only its feature.

Each library has one module that declares the names that a feature needs, beside the code that uses
them. An owner is a path for `pkgutil.resolve_name`. With "()" behind a class, the names are
attributes of its objects. "a|b" stands for a name that differs between the supported versions.
"""

import functools
import inspect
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
    if not missing:
        return ""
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
        get_logger(__name__).warning("mpitrain: %s; continuing without it", problem)
    return not problem


def needs(feature: str, owner: str, names: str, **otherwise: Any) -> Callable[[Function], Function]:
    """Declare a function's names. Without them it raises, or returns `default` if that is given."""
    declare(feature, owner, names)

    def decorate(function: Function) -> Function:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if otherwise and not is_available(feature):
                return otherwise["default"]
            require(feature)
            return function(*args, **kwargs)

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
    except (ImportError, AttributeError):
        return False
    names = name.split("|")
    if any(hasattr(found, each) for each in names):
        return True
    return owner.endswith("()") and any(_may_use(x, names) for x in getattr(found, "__mro__", ()))


def _may_use(cls: type, names: list[str]) -> bool:
    """Look in the methods' code, because creating an object may need a process group or a GPU."""
    members = [x.fget if isinstance(x, property) else x for x in vars(cls).values()]
    known = {*LIBRARIES, *sys.stdlib_module_names, cls.__module__.partition(".")[0]}
    for method in map(inspect.unwrap, filter(inspect.isfunction, members)):
        # A program may have replaced the method that held the name, as a profiler does.
        package = str(getattr(method, "__module__", "")).partition(".")[0]
        if not inspect.isfunction(method) or package not in known:
            return True
        if any(name in method.__code__.co_names + method.__code__.co_consts for name in names):
            return True
    return False
