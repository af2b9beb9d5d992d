"""Import paths and top-level names of the releases 2da3fb4 and f9b6353 still work."""

import importlib
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

import mpitrain
from mpitrain import _compat
from mpitrain.errors import UsageError

# One line for each released module: its name, then the names that it defined.
LINES = (Path(__file__).parent / "released" / "names.txt").read_text().splitlines()
RELEASED = {module: names for module, *names in map(str.split, LINES)}


def python(*arguments):
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_every_released_module_imports_with_its_names():
    missing = [
        f"{module}.{name}"
        for module, names in RELEASED.items()
        for name in names
        if not hasattr(importlib.import_module(f"mpitrain.{module}"), name)
    ]
    assert not missing


def test_from_package_import_module_gives_the_same_names():
    for module, names in RELEASED.items():
        parent, _, child = f"mpitrain.{module}".rpartition(".")
        found = getattr(__import__(parent, fromlist=[child]), child)
        assert [name for name in names if not hasattr(found, name)] == [], module


def test_a_star_import_gives_the_released_names():
    expected = {module: RELEASED.get(module, []) for module in _compat.RENAMED}
    expected["compressors"] = ["Ask", "Run", "Seat", "Talk", "Kept", "Notes", "made", "TopK"]
    del expected["private"]  # its `__all__` listed only some of its names
    for module, names in expected.items():
        scope = {}
        exec(f"from mpitrain.{module} import *", scope)
        assert set(names) <= scope.keys(), module


def test_no_module_runs_twice_under_two_names():
    for module in RELEASED:
        importlib.import_module(f"mpitrain.{module}")
    loaded = {id(each): each for name, each in sys.modules.items() if name.startswith("mpitrain.")}
    files = [vars(each)["__file__"] for each in loaded.values() if "__file__" in vars(each)]
    assert len(files) == len(set(files)) > 300


def test_a_moved_module_is_the_same_object_and_keeps_its_own_name():
    module = importlib.import_module("mpitrain.executors.lane")
    assert module is importlib.import_module("mpitrain.executors.engine.lane")
    assert module.__spec__.name == module.__name__ == "mpitrain.executors.engine.lane"
    assert mpitrain.optimizer.DistributedOptimizer is mpitrain.DistributedOptimizer


def test_every_row_of_the_tables_leads_somewhere():
    for old in _compat.MOVED:
        importlib.import_module(f"mpitrain.{old}")
    for old, pairs in _compat.RENAMED.items():
        for pair in pairs.split():
            getattr(importlib.import_module(f"mpitrain.{old}"), pair.partition("=")[0])


def test_a_moved_module_is_still_an_attribute_of_its_package():
    for package, name in ("checkpoint", "layout"), ("optim", "ddp"):
        module = importlib.import_module(f"mpitrain.{package}")
        assert module.__getattr__(name) is importlib.import_module(f"mpitrain.{package}.{name}")
        assert not hasattr(module, "nothing")


def test_pickle_finds_classes_under_their_released_names():
    def unpickle(module, name):
        return pickle.loads(f"cmpitrain.{module}\n{name}\n.".encode())

    assert unpickle("optim.ddp", "DDPState") is mpitrain.DDPState
    assert unpickle("checkpoint.snapshots", "Snapshots").__name__ == "Snapshots"
    assert unpickle("checkpoint.blocks", "Blocks").__name__ == "BlockIndex"  # moved and renamed
    for module, pairs in _compat.CLASSES.items():
        for old, new in (pair.split("=") for pair in pairs.split()):
            assert unpickle(module, old).__name__ == new


def test_the_documented_exchange_takes_its_released_keywords():
    import torch
    from mpitrain.compressors.talks import gathered, two_step

    for exchange in (two_step, gathered):
        exchange(code=mpitrain.Int8(), values=torch.ones(8), left=None, runs=[], seat=None).close()
        with pytest.raises(TypeError, match="nothing"):
            exchange(nothing=1)


def test_a_process_set_has_its_released_members():
    from mpitrain.horovod import ProcessSet

    members = ProcessSet([5, 2])
    assert members.place_of(5) == 1
    with pytest.raises(UsageError, match="add_process_set"):
        _ = members.rounds


@pytest.mark.parametrize("name", ["nothing", "bench.nothing", "optimizer.nothing"])
def test_an_unknown_module_is_not_found(name):
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(f"mpitrain.{name}")


def test_an_unknown_name_of_a_renamed_module_is_not_found():
    for module in _compat.RENAMED:
        assert not hasattr(importlib.import_module(f"mpitrain.{module}"), "nothing")


@pytest.mark.parametrize("module", ["bench", "preflight", "tuning"])
def test_python_dash_m_runs_a_moved_command(module):
    assert "usage: mpitrain" in python("-m", f"mpitrain.{module}", "--help")


def test_a_released_synchronizer_loads_as_a_safe_global():
    """torch.load(weights_only=True) compares the module's name, and imports no old one."""
    import mpitrain as mt

    for name, kind in mt.synchronizers.TABLE.items():
        assert kind is None or kind.__module__ == f"mpitrain.synchronizers.{name}"
