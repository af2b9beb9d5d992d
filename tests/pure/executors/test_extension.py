"""The extension module `again` as a file: who loads it, and what it leaves as it is."""

import sys
from types import ModuleType

import pytest

from mpitrain.executors.runners import native


@pytest.fixture
def again():
    library = native.load()
    if library is None or library.again is None:
        pytest.skip("native/again.c was not compiled")
    return library.again


def test_a_module_of_the_program_may_have_its_name(again, monkeypatch):
    own = ModuleType("again")
    monkeypatch.setitem(sys.modules, "again", own)
    assert native.load().again.abi == native.ABI
    assert sys.modules["again"] is own and not hasattr(own, "abi")


def test_a_free_threaded_python_leaves_it_alone(again, monkeypatch):
    monkeypatch.setattr(native, "EXTENSION_SUFFIXES", [".cpython-314t-x86_64-linux-gnu.so", ".so"])
    assert native.load().again is None


def test_what_it_refuses_is_not_freed(again):
    lane, operation = [], []
    before = sys.getrefcount(lane), sys.getrefcount(operation)
    with pytest.raises(TypeError):
        again.Again(lane, operation, "no digest")
    assert (sys.getrefcount(lane), sys.getrefcount(operation)) == before
