"""No package reads the private members of another. Sources are parsed, not imported."""

import ast
import re
from collections import defaultdict

import pytest

from mpitrain.utils.private_names import LIBRARIES
from tests.test_architecture import modules, nodes

PRIVATE = re.compile(r"_[A-Za-z]\w*")
PROBES = ("getattr", "hasattr", "setattr")
OF_PYTHON = {"_replace", "_asdict", "_make", "_exit", "_args", "_target", "_handle"}
# These modules read other libraries' private names, which test_private_names.py checks.
OF_LIBRARIES = {module.removeprefix("mpitrain.") for module, _ in LIBRARIES.values()}


def is_own_object(node):
    return isinstance(node, ast.Name) and node.id in ("self", "cls")


def defined_names(tree):
    for node in nodes(tree):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.Attribute) and is_own_object(node.value):
            yield node.attr


def used_names(tree):
    for node in nodes(tree):
        if isinstance(node, ast.Attribute) and not is_own_object(node.value):
            yield node.attr
        elif isinstance(node, ast.ImportFrom) and (node.module or "").startswith("mpitrain."):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.Call) and getattr(node.func, "id", None) in PROBES:
            yield str(getattr(node.args[1], "value", ""))


def foreign_uses(trees):
    """Return (module, name) for each private name that only other packages define."""
    owners = defaultdict(set)
    for module, tree in trees.items():
        for name in defined_names(tree):
            owners[name].add(module.partition(".")[0])
    return {
        (module, name)
        for module, tree in trees.items()
        if module not in OF_LIBRARIES
        for name in set(used_names(tree)) - OF_PYTHON
        if PRIVATE.fullmatch(name) and owners[name] and module.partition(".")[0] not in owners[name]
    }


@pytest.mark.long
def test_no_package_reads_the_private_members_of_another():
    assert foreign_uses(dict(modules())) == set()


@pytest.mark.parametrize(
    "use", ["comm._engine", "getattr(comm, '_engine', None)", "from mpitrain.comm.a import _engine"]
)
def test_a_foreign_use_is_found(use):
    trees = {"comm.a": "self._engine = 1", "comm.b": use, "optim.c": use}
    found = foreign_uses({name: ast.parse(source) for name, source in trees.items()})
    assert found == {("optim.c", "_engine")}
