"""A private name of another library that disappears costs its feature, with a clear error."""

import ast
import importlib
import inspect
import os
import pkgutil
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from types import FunctionType

import pytest
import torch

from mpitrain.cli.doctor import libraries
from mpitrain.errors import NotInThisVersion
from mpitrain.utils import private_names
from mpitrain.utils.private_names import FEATURES, LIBRARIES, find_problem

PACKAGE = Path(__file__).resolve().parents[3] / "mpitrain"
# Read with a default that is right where they are missing, or keys that saved files hold.
OPTIONAL = {"_backend", "_is_compiling_flag", "_backward_hooks", "_RecordFunction"}
OPTIONAL |= {"_is_key_in_tls", "_remove_obj_from_tls", "_stash_obj_in_tls"}  # from torch 2.16 on
OPTIONAL |= {"_in_backward_optimizers", "_torchdynamo_disable"}  # that torch sets on some objects
OPTIONAL |= {"_extra_state", "_orig_mod", "_optimizer_", "_name_or_path", "_getframe"}
# Python's own, our own, and keys of files, state dicts and operators that may be absent.
NOT_OF_A_LIBRARY = """_DummyThread _addressof _asdict _at_fork_reinit _config
_current_frames _fields _forkserver _getframe _inheriting _is_owned
_preload_modules _run_module_as_main _sizeof _value_ _MCA_ _final _per_second _FillValue _Unsigned
_kind _meta _mpitrain _get_lr_called_within_step _is_initial _last_lr _milestones
_step_count _to_copy _catches_up _loop_resumes _num_yielded _step_due
_args _dangling _initializing _start_method"""


def names_of(library):
    """Return {(owner, name): the features that need it}."""
    importlib.import_module(LIBRARIES[library][0])
    needed = defaultdict(set)
    for feature, pairs in FEATURES.items():
        for pair in pairs:
            if re.match(r"\w+", pair[0])[0] == library:
                needed[pair].add(feature)
    return needed


def is_in_the_source(owner, names):
    """Whether a class or one of its bases mentions an attribute of its objects."""
    classes = pkgutil.resolve_name(owner.removesuffix("()")).__mro__
    modules = [sys.modules[cls.__module__] for cls in classes]
    files = [module.__file__ for module in modules if hasattr(module, "__file__")]
    sources = (Path(file).read_text() for file in files if file.endswith(".py"))
    return any(re.search(rf"\b({names})\b", source) for source in sources)


def remove(patch, owner, name):
    """Take a name out of its library, or hide its owner's where it cannot be deleted."""
    found = pkgutil.resolve_name(owner)
    holders = getattr(found, "__mro__", [found])
    if inspect.ismodule(found) and not owner.startswith("torch:ops"):
        patch.delattr(found, name, raising=False)
    elif isinstance(inspect.getattr_static(found, name, None), FunctionType | classmethod):
        patch.delattr(next(cls for cls in holders if name in vars(cls)), name)
    else:
        others = {x: None for x in dir(found) if x != name}
        resolve = pkgutil.resolve_name
        hidden = type("Owner", (), {x: print for x in others if not x.startswith("__")})
        patch.setattr(pkgutil, "resolve_name", lambda x: hidden if x == owner else resolve(x))


@pytest.mark.long
@pytest.mark.parametrize("library", LIBRARIES)
def test_each_missing_name_is_an_error_of_its_features_only(library, monkeypatch):
    needed = names_of(library)
    features = set().union(*needed.values())
    assert not any(map(find_problem, features))  # which imports their owners
    module = sys.modules[LIBRARIES[library][0]]
    code = compile(inspect.getsource(module), module.__file__, "exec")
    for (owner, names), users in needed.items():
        if owner.endswith("()"):
            assert is_in_the_source(owner, names), f"{owner}.{names}"
            continue
        with monkeypatch.context() as patch:
            for name in names.split("|"):
                remove(patch, owner, name)
            patch.setattr(private_names, "FEATURES", defaultdict(list))
            patch.setattr(os, "register_at_fork", lambda **_: None)
            exec(code, {"__name__": module.__name__, "__package__": module.__package__})
            for feature in users:
                with pytest.raises(NotInThisVersion, match=re.escape(f"{owner}.{names}")):
                    private_names.require.__wrapped__(feature)
            # Two features may reach one name by different owners.
            others = [x for x in map(find_problem, features - users) if x and names not in x]
            assert others == []


def test_a_missing_name_raises_on_use_or_has_its_fallback(monkeypatch, caplog):
    monkeypatch.setattr(private_names, "FEATURES", defaultdict(list))
    gone = private_names.lookup("one", "torch._C._gone")
    read = private_names.getter("two", "torch.nn.Module()._gone")
    optional = private_names.needs("three", "torch._gone", "name", default=7)(lambda: 1)
    assert private_names.lookup("four", "torch._gone", len) is len
    for use in gone, type("Subclass", (gone,), {}), lambda: read(torch.nn.Module()):
        with pytest.raises(NotInThisVersion, match=r"_gone, which torch 2\S+ lacks: install torch"):
            use()
    assert [optional(), optional()] == [7, 7]
    assert caplog.text.count("three needs torch._gone.name") == 1


def test_a_missing_attribute_of_an_object_has_its_default_and_hides_no_other_error(monkeypatch):
    monkeypatch.setattr(private_names, "FEATURES", defaultdict(list))
    needs = private_names.needs("five", "torch.nn.Module()", "_gone", default=7)
    assert needs(lambda module: module._gone)(torch.nn.Module()) == 7
    with pytest.raises(AttributeError, match="other"):
        needs(lambda module: module.other)(torch.nn.Module())


WITHOUT_ANY = """
import torch
from mpitrain.utils import private_names
private_names._exists = lambda owner, name: False
from mpitrain import *
import mpitrain.backend.process_group, mpitrain.horovod
"""
WITHOUT_ONE = """
import sys, pytest, torch, torch._dynamo
del torch._C._set_throw_on_mutable_data_ptr
import mpitrain as mt
from mpitrain.optim import updates
mt.init()
model = torch.nn.Linear(2, 2)
optimizer = mt.DistributedOptimizer(torch.optim.SGD(model.parameters()), model)
model(torch.ones(2)).sum().backward()
optimizer.step()
checkpoints = mt.Checkpoints(sys.argv[1])
checkpoints.save(1, model=model, optimizer=optimizer)
assert checkpoints.load(model=model, optimizer=optimizer) == 1
with pytest.raises(mt.errors.NotInThisVersion, match="_set_throw_on_mutable_data_ptr"):
    updates.make("dear", optimizer, None, model, type("Comm", (), {"size": 2}), None)
"""


@pytest.mark.long
@pytest.mark.parametrize("program", [WITHOUT_ANY, WITHOUT_ONE], ids=["imports", "trains"])
def test_other_features_work_without_a_name(program, tmp_path):
    subprocess.run([sys.executable, "-c", program, tmp_path], check=True, timeout=200)


NEXT_TORCH = """
import torch
from mpitrain.utils.private_names import LIBRARIES
del torch._C._set_throw_on_mutable_data_ptr, LIBRARIES["lightning"], LIBRARIES["transformers"]
LIBRARIES.pop("pytorch_lightning")
LIBRARIES["torch"] = LIBRARIES["torch"][0], "2.7"
"""


@pytest.mark.long
def test_the_doctor_finds_a_missing_name_and_an_untested_version(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(NEXT_TORCH)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    facts = libraries.gather()
    (problem,) = facts["missing"]
    assert re.match("a schedule that defers .* needs torch._C._set_throw_on_mutable", problem)
    assert facts["untested"][0] == f"torch {torch.__version__} is newer than the tested 2.7"


def private_names_in(path):
    """Return the private attributes, imports and strings of a source, and the names it defines."""
    used, own = set(), set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Attribute):
            is_own = isinstance(node.value, ast.Name) and node.value.id in ("self", "cls")
            (own if is_own else used).add(node.attr)
        elif isinstance(node, ast.ImportFrom) and not (node.module or "").startswith("mpitrain"):
            used.update((node.module or "").split("."), (each.name for each in node.names))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            used.add(node.value)
        elif isinstance(node, ast.FunctionDef | ast.ClassDef):
            own.add(node.name)
        elif isinstance(node, ast.Name):
            own.add(node.id)
    return {x for x in used if re.fullmatch(r"_[A-Za-z]\w*", x)}, own


@pytest.mark.long
def test_every_private_name_is_declared_and_used_in_its_librarys_module():
    paths = [".".join(pair) for library in LIBRARIES for pair in names_of(library)]
    declared = set(re.findall(r"\w+", " ".join(paths)))
    homes = {Path(importlib.import_module(module).__file__) for module, _ in LIBRARIES.values()}
    found = {path: private_names_in(path) for path in PACKAGE.rglob("*.py")}
    ours = set().union(*(own for _, own in found.values()))
    outside = defaultdict(set)
    for path, (used, _) in found.items():
        if path.name in {home.name for home in homes}:
            assert used - declared - OPTIONAL - ours == set(), f"{path} does not declare them"
        else:
            outside[str(path.relative_to(PACKAGE))] = (used & declared) - ours
    assert {path: names for path, names in outside.items() if names} == {
        "optim/deferred/stand_ins.py": {"_amp_foreach_non_finite_check_and_unscale_"},  # optional
        "backend/c10d.py": {"_rendezvous_handlers"},  # while torch is being imported
        "backend/registration.py": {"_new_process_group_helper", "_register_builtin_comm_hook"},
        "backend/process_group.py": {  # overridden
            "_allgather_base",
            "_reduce_scatter_base",
            "_new_process_group_helper",
        },
    }
    foreign = {x for path in found.keys() - homes for x in found[path][0]} - declared - ours
    assert {x for x in foreign if not x.startswith("_foreach_")} <= set(NOT_OF_A_LIBRARY.split())
    direct = re.compile(r"\btorch(\.\w+)*\._(?!foreach_|_)\w+[(.]")
    for path in set(found) - homes:
        assert not direct.search(re.sub(r'".*"|#.*', "", path.read_text())), path


@pytest.mark.long
def test_every_private_hook_that_we_override_is_declared():
    from mpitrain.backend import p2p, process_group, work
    from mpitrain.batch_norm import SyncBatchNorm
    from mpitrain.lightning import MPITrainStrategy
    from mpitrain.transformers.callback import Callback

    classes = process_group.RankSetGroup, work.AsyncWork, work.Future, p2p.AnySourceWork
    overridden = {
        name
        for cls in (*classes, SyncBatchNorm, MPITrainStrategy, Callback)
        for base in cls.__mro__
        for name in vars(cls).keys() & vars(base).keys()
        if re.fullmatch(r"_[a-z]\w*", name) and not base.__module__.startswith(("mpitrain", "abc"))
    }
    declared = {x for pairs in FEATURES.values() for _, names in pairs for x in names.split("|")}
    assert overridden and overridden - declared <= {"_abc_impl"}
