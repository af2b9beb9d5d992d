"""docs/api.md lists every public name, and its docstrings explain every argument."""

import inspect
import pkgutil
import re
from pathlib import Path

import pytest
import yaml

import mpitrain as mt

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "api.md").read_text()
ENTRIES = re.findall(r"^::: (\S+)$", PAGE, re.MULTILINE)


def is_rendered(member):
    """Apply the member filters of mkdocs.yml."""
    plugins = yaml.safe_load((ROOT / "mkdocs.yml").read_text())["plugins"]
    filters = plugins[-1]["mkdocstrings"]["handlers"]["python"]["options"]["filters"]
    return not any(re.search(pattern.removeprefix("!"), member) for pattern in filters)


def unexplained(function, context=""):
    """Return the arguments that neither the docstring nor `context` names."""
    text = inspect.getdoc(function)
    assert text, f"{function} has no docstring"
    return [
        name
        for name, parameter in inspect.signature(function).parameters.items()
        if name != "self"
        and parameter.kind is not parameter.VAR_KEYWORD
        and not inspect.isroutine(parameter.default)  # a seam for tests
        and not re.search(rf"\b{name}\b", text + context)
    ]


def test_every_public_name_has_an_entry_and_is_in_the_table():
    table = "\n".join(line for line in PAGE.splitlines() if line.startswith("|"))
    for name in set(mt.__all__) - {"__version__"}:
        assert f"mpitrain.{name}" in ENTRIES
        assert f"`{name}`" in table


@pytest.mark.parametrize("entry", [entry for entry in ENTRIES if entry != "mpitrain.errors"])
def test_every_argument_is_explained(entry):
    value = pkgutil.resolve_name(entry)
    if value.__name__ not in ("Communicator", "Work", "Bound"):  # no program constructs these
        assert unexplained(value) == []
    if inspect.isclass(value) and f"{entry}\n    options: {{members: false}}" not in PAGE:
        for name, member in vars(value).items():
            if inspect.isroutine(member) and is_rendered(name):
                assert unexplained(getattr(value, name), inspect.getdoc(value)) == [], name


def test_an_argument_that_is_not_explained_is_found():
    def function(a, b=1):
        """Use b."""

    assert unexplained(function) == ["a"]
    assert unexplained(function, "a: the first.") == []
