"""docs/api.md is current and lists every public name, whose docstrings explain every argument."""

import ast
import inspect
import pkgutil
import re
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest

import mpitrain as mt

ROOT = Path(__file__).resolve().parents[2]
API = SimpleNamespace(**runpy.run_path(str(ROOT / "docs" / "api.py")))
ENTRIES = [f"mpitrain.{name}" for names in API.SECTIONS.values() for name in names.split()]
# The adapters take seconds to import.
IMPORTED = [entry for entry in ENTRIES if not re.search("transformers|lightning|errors", entry)]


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


def test_the_page_follows_the_docstrings():
    assert API.PAGE.read_text() == API.render(), "run: python docs/api.py"


def test_every_public_name_and_whatever_a_guide_imports_has_an_entry():
    guides = "\n".join(page.read_text() for page in [ROOT / "README.md", *ROOT.glob("docs/*.md")])
    imports = re.findall(r"from (mpitrain\.[\w.]+) import (\w+(?:, \w+)*)", guides)
    names = {f"{module}.{name}" for module, names in imports for name in names.split(", ")}
    names |= {f"mpitrain.{name}" for name in mt.__all__ if name != "__version__"}
    assert {"mpitrain.lightning.MPITrainStrategy"} < names <= set(ENTRIES)


@pytest.mark.parametrize("entry", IMPORTED)
def test_every_argument_is_listed_and_explained(entry):
    value = pkgutil.resolve_name(entry)
    if value.__name__ not in API.RETURNED | API.SUBCLASSED:
        listed = ast.parse(f"def f{API.signature(API.find(entry))}: ...")
        names = {node.arg for node in ast.walk(listed) if isinstance(node, ast.arg)}
        assert names == set(inspect.signature(value).parameters)
        assert unexplained(value) == []
    has_methods = inspect.isclass(value) and value.__name__ not in API.HANDED_OVER
    if has_methods and not API.is_dataclass(API.find(entry)):
        for name, member in vars(value).items():
            if inspect.isroutine(member) and not API.INTERNAL.fullmatch(name):
                # The first instance of an optimizer puts its inherited `step` into its class.
                inherited = not member.__qualname__.startswith(f"{value.__name__}.")
                assert inherited or f"`.{name}" in API.summary(entry)
                assert unexplained(getattr(value, name), inspect.getdoc(value)) == [], name


def test_an_argument_that_is_not_explained_is_found():
    def function(a, b=1):
        """Use b."""

    assert unexplained(function) == ["a"]
    assert unexplained(function, "a: the first.") == []
