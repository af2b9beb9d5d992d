"""Private names of torch that mpitrain uses: a torch without one of them is told by its name.

torch_compat.py holds them all. Those of objects are tried on an object, for nothing else would
say that one is gone: a wrong guess about them is silent.
"""

import ast
import importlib
import inspect
import sys
from pathlib import Path

import pytest
import torch

from mpitrain.utils.torch_compat import ATTRIBUTES

PACKAGE = Path(__file__).resolve().parents[3] / "mpitrain"


def chain(node):
    """Return the names of `a.b.c` in order, () for another expression."""
    if isinstance(node, ast.Name):
        return (node.id,)
    before = chain(node.value) if isinstance(node, ast.Attribute) else ()
    return (*before, node.attr) if before else ()


def used(tree):
    """Yield (line, dotted name) of all private names below torch that a source uses."""
    known = {"torch": "torch"}  # how the source calls a thing: what it is
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and (node.module or "").split(".")[0] == "torch":
            known |= {each.asname or each.name: f"{node.module}.{each.name}" for each in node.names}
    for name in set(known.values()):
        yield 1, name
    for node in ast.walk(tree):
        names = chain(node)
        if names[:2] == ("self", "_torch"):
            names = ("torch", *names[2:])
        if names and names[0] in known:
            yield node.lineno, ".".join((known[names[0]], *names[1:]))


def is_private(name):
    return any(part.startswith("_") and not part.startswith("__") for part in name.split("."))


def exists(name):
    """Say whether the dotted name leads to something; modules on the way are imported."""
    found, path = torch, "torch"
    for part in name.split(".")[1:]:
        path = f"{path}.{part}"
        if not hasattr(found, part):
            try:
                importlib.import_module(path)
            except ImportError:
                return False
        found = getattr(found, part)
    return True


def found_in(path):
    """Return {private name: its line} of a source; those of operators on lists are documented."""
    text = path.read_text()
    return (
        {
            name: line
            for line, name in used(ast.parse(text))
            if is_private(name) and "._foreach_" not in name
        }
        if "torch" in text
        else {}
    )


def test_every_private_name_of_a_module_is_there():
    names = found_in(PACKAGE / "utils" / "torch_compat.py")
    assert len(names) > 15
    gone = {name: f"torch_compat.py:{line}" for name, line in names.items() if not exists(name)}
    assert not gone, f"torch {torch.__version__} has them no more"


@pytest.mark.long
def test_one_file_holds_them():
    elsewhere = {
        str(path.relative_to(PACKAGE)): names
        for path in PACKAGE.rglob("*.py")
        if path.name != "torch_compat.py" and (names := found_in(path))
    }
    assert not elsewhere, "take them from mpitrain.utils.torch_compat"


def test_a_name_that_is_gone_is_found():
    source = "import torch\nfrom torch._a import b as c\ntorch._C._gone()\nself._torch._also.x"
    names = {name for _, name in used(ast.parse(source)) if is_private(name)}
    assert {"torch._a.b", "torch._C._gone", "torch._also.x"} <= names
    assert not any(exists(name) for name in ("torch._a.b", "torch._C._gone", "torch._also.x"))


def loader(workers=0):
    return iter(torch.utils.data.DataLoader([1, 2], num_workers=workers))


def compiled():
    module = torch.nn.Linear(1, 1)
    module.compile(backend="eager")
    return module


def stepped():
    return torch.optim.SGD([torch.nn.Parameter(torch.ones(1))])


def scheduled():
    optimizer = stepped()
    torch.optim.lr_scheduler.ConstantLR(optimizer)
    return optimizer.step


MAKE = {
    "step of an optimizer's class": lambda: type(stepped()).step,
    "step of an optimizer with a scheduler": scheduled,
    "optimizer": stepped,
    "chain of schedulers": lambda: torch.optim.lr_scheduler.ChainedScheduler(
        [torch.optim.lr_scheduler.ConstantLR(stepped())]
    ),
    "loop over a DataLoader": loader,
    "compiled module": compiled,
    "module": lambda: torch.nn.Linear(1, 1),
    "module with hooks": lambda: torch.nn.Linear(1, 1),
    "scaler": lambda: torch.amp.GradScaler("cpu"),
    "record of torch's profiler": lambda: torch.autograd.profiler.record_function("any"),
    "rendezvous module": lambda: sys.modules["torch.distributed.rendezvous"],
    "view": lambda: torch.ones(2)[:1],
}


@pytest.mark.parametrize("what", ATTRIBUTES)
def test_every_private_name_of_an_object_is_there(what):
    made = MAKE[what]()
    assert [name for name in ATTRIBUTES[what] if not hasattr(made, name)] == []


def test_an_iterator_of_a_loader_is_known_by_the_name_of_its_class():
    kinds = [
        kind
        for name, kind in vars(torch.utils.data.dataloader).items()
        if inspect.isclass(kind) and "_next_data" in vars(kind)
    ]
    assert type(loader()) in kinds and len(kinds) >= 2
    assert all(kind.__name__.endswith("DataLoaderIter") for kind in kinds)


@pytest.mark.long
def test_a_scheduler_asks_whether_the_optimizer_has_stepped_by_the_name_that_is_set():
    assert "_opt_called" in inspect.getsource(torch.optim.lr_scheduler)
