"""Who may import whom, and how long things may be. Sources are parsed, not imported."""

import ast
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
FUNCTION_LINES, COLUMNS = 60, 100

NOTHING = set()
RUN = {"collectives", "executors", "trace", "errors", "config", "filesystem", "lookups"}
# part of mpitrain (a module or a package): the other parts it may import. Arrows go one way.
PARTS = {
    "errors": NOTHING, "trace": NOTHING, "config": {"errors"},
    "collectives": NOTHING,
    "memfile": NOTHING,
    "executors": RUN - {"executors"} | {"memfile", "private", "rdma"},
    "leftovers": NOTHING,
    "lookups": NOTHING,
    "filesystem": {"lookups"},
    "relay": NOTHING,
    "workers": {"errors", "failing", "launch", "leftovers", "mpi_runtime", "rdma"},
    "launch": {"config", "errors", "leftovers", "mpi_runtime", "outcome", "rdma", "relay"},
    "rdma": NOTHING,
    "mpi_runtime": {"config", "errors", "failing", "rdma"},
    "objects": {"errors"},
    "textfile": {"errors"},
    "table": {"collectives", "errors", "filesystem", "textfile"},
    "chooser": {"collectives"},
    "differentiable": {"collectives", "errors"},
    "tracked": {"differentiable", "errors", "executors"},
    "communicator": RUN | {"chooser", "lanes", "objects", "tracked"},
    "lanes": RUN,
    "roll_call": {"errors"},
    "failing": NOTHING,
    "leaving": NOTHING,
    "world": RUN | {"communicator", "failing", "launch", "leaving", "roll_call",
                    "mpi_runtime", "rdma", "signals", "table"},
    "alone": {"errors", "launch", "world"},
    "compressors": {"config", "errors"},
    "traffic": NOTHING,
    "talking": {"compressors", "traffic"},
    "turns": NOTHING,
    "meeting": {"errors", "turns"},
    "together": {"collectives", "errors", "executors", "leaving", "meeting", "turns"},
    "worth": {"gradients"},
    "debts": NOTHING,
    "methods": {"buffers", "compressors", "debts", "errors", "hyperparameters", "synchronizers",
                "companions", "talking", "traffic", "worth"},
    "compiler": NOTHING,
    "gradients": {"executors", "errors", "trace", "private"},
    "synchronizers": {"companions", "compressors", "config", "errors", "fused", "gradients",
                      "hyperparameters", "leaving", "private", "replicas"},
    "checkpoint": {"communicator", "alone", "config", "errors", "lookups", "memfile", "outcome",
                   "filesystem", ""},
    "private": NOTHING,
    "sequel": NOTHING,
    "loops": {"sequel"},
    "pace": NOTHING,
    "resume": {"alone", "errors"},
    "data": {"communicator", "alone", "datasets", "errors", "loops", "pace", "resume"},
    "fused": NOTHING,
    "replicas": {"errors", "executors", "fused", "world"},
    "buffers": {"fused"},
    "hyperparameters": {"errors"},
    "drift": {"hyperparameters"},
    "phases": {"gradients", "private", "trace"},
    "companions": {"errors", "hyperparameters", "private"},
    "joining": {"batch_norm", "config", "errors", "gradients", "objects"},
    "announcing": NOTHING,
    "updates": {"collectives", "errors", "gradients", "private"},
    "batch_norm": {"errors", "world", "private"},
    "progress": {"errors", "launch", "trace"},
    "datasets": {"alone", "hyperparameters"},
    "agreement": {"companions", "datasets", "drift", "hyperparameters", "replicas"},
    "choices": {"collectives", "compressors", "config", "errors", "executors", "gradients",
                "synchronizers"},
    "optimizer": RUN | {"agreement", "announcing", "buffers", "choices", "communicator",
                        "gradients", "joining", "methods", "phases", "replicas", "signals",
                        "companions", "synchronizers", "updates", "world"},
    "outcome": {"filesystem", "lookups"},
    "signals": {"errors", "launch", "outcome"},
    "ending": {"config", "launch", "outcome", "signals"},
    "start": {"errors", "failing", "installed", "launch", "launcher", "leftovers", "outcome",
              "filesystem", "mpi_runtime", "rdma", "relay", "signals", "trace", "workers"},
    "installed": NOTHING,
    "launcher": {"config", "errors", "executors", "installed", "launch", "leftovers", "outcome",
                 "filesystem", "signals", "textfile"},
    "backend": {"collectives", "communicator", "config", "errors", "executors",
                "launch", "private", "world"},
    "horovod": {"backend", "batch_norm", "errors", "replicas", "world"},
    "": NOTHING,  # mpitrain/__init__.py
    "__main__": {"cli"},
}
# commands: they may import every part, and no other part may import them
FRONT = {"advise", "bench", "cli", "compare", "describe", "doctor", "doctor_ranks", "plotting",
         "preflight", "reports", "submit", "tuning"}
# What a part may import besides the standard library; where it is not listed, RANK.
RANK = {"numpy", "mpi4py", "torch", "h5py"}
PACKAGES = {"errors": NOTHING, "trace": NOTHING, "config": NOTHING, "collectives": NOTHING,
            "outcome": NOTHING, "ending": NOTHING, "signals": NOTHING,
            "launch": {"mpi4py"}, "launcher": {"mpi4py"}, "start": NOTHING, "": NOTHING,
            "compressors": {"torch"}, "gradients": {"torch"}}
ENVIRONMENT = {"config", "launch", "relay"}  # who reads it


def sources(*folders):
    return [path for folder in folders for path in sorted((ROOT / folder).rglob("*.py"))]


@cache
def parsed(path):
    return ast.parse(path.read_text())


def modules():
    """Return (module's part, path, tree) of every module of mpitrain."""
    for path in sources("mpitrain"):
        yield part_of(path), path.relative_to(ROOT), parsed(path)


def part_of(path):
    first = path.relative_to(ROOT / "mpitrain").parts[0].removesuffix(".py")
    return "" if first == "__init__" else first


def imported(tree):
    """Return the dotted names that a source imports, anywhere in it."""
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
    return names


def wrong_imports(part, tree):
    """Return what a module of `part` imports and may not."""
    wrong = set()
    for name in imported(tree):
        top, _, rest = name.partition(".")
        if top == "mpitrain":
            other = rest.partition(".")[0]
            other = other if (ROOT / "mpitrain" / other).exists() or (
                ROOT / "mpitrain" / f"{other}.py").exists() else ""
            if other != part and part not in FRONT and other not in PARTS.get(part, {}):
                wrong.add(name)
        elif part not in FRONT and top not in sys.stdlib_module_names | PACKAGES.get(part, RANK):
            wrong.add(name)
    return wrong


def reads_environment(tree):
    """Return the lines on which a source reads the process's environment."""
    names = {"environ", "environb", "getenv"}
    return [node.lineno for node in ast.walk(tree)
            if (isinstance(node, ast.Attribute) and node.attr in names
                and isinstance(node.value, ast.Name) and node.value.id == "os")
            or (isinstance(node, ast.ImportFrom) and node.module == "os"
                and names & {alias.name for alias in node.names})]


def long_functions(tree, most):
    """Return the names of the functions of more than `most` lines."""
    return [node.name for node in ast.walk(tree)
            if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))
            and node.end_lineno - node.lineno + 1 > most]


def test_every_part_has_a_row():
    assert {part for part, _, _ in modules()} <= set(PARTS) | FRONT


def test_parts_import_only_what_their_row_allows():
    wrong = {str(path): names for part, path, tree in modules()
             if (names := wrong_imports(part, tree))}
    assert not wrong


def test_the_table_itself_has_no_front_end_in_it():
    assert not any(FRONT & allowed for part, allowed in PARTS.items() if part != "__main__")


@pytest.mark.parametrize("part, source", [
    ("collectives", "import numpy"), ("collectives", "from mpitrain.errors import Error"),
    ("executors", "def f():\n    from mpitrain import communicator"),
    ("gradients", "import mpi4py"), ("optimizer", "from mpitrain.cli import main"),
    ("errors", "import mpitrain.config"), ("start", "import torch"), ("world", "import click")])
def test_a_wrong_import_is_found(part, source):
    assert wrong_imports(part, ast.parse(source))


def test_only_two_modules_read_the_environment():
    readers = {str(path): lines for part, path, tree in modules()
               if part not in ENVIRONMENT and (lines := reads_environment(tree))}
    assert not readers


@pytest.mark.parametrize("source", ["import os\nx = os.environ['A']", "from os import getenv",
                                    "import os\ndef f(e=os.environ): pass"])
def test_a_reader_of_the_environment_is_found(source):
    assert reads_environment(ast.parse(source))


def test_functions_fit_a_screen():
    long = {str(path): names for path in sources("mpitrain", "jobs")
            if (names := long_functions(parsed(path), FUNCTION_LINES))}
    assert not long


def test_a_long_function_is_found():
    body = "\n".join("    x = 1" for _ in range(FUNCTION_LINES))
    assert long_functions(ast.parse(f"def f():\n{body}"), FUNCTION_LINES) == ["f"]


def test_lines_fit_their_columns():
    files = [*sources("mpitrain", "jobs", "tests", "native"), *(ROOT / "native").glob("*.[ch]*")]
    wide = [f"{path.relative_to(ROOT)}:{number}" for path in files
            for number, line in enumerate(path.read_text().splitlines(), 1) if len(line) > COLUMNS]
    assert not wide


def test_every_public_name_is_offered():
    promised = {"init", "shutdown", "is_initialized", "Sampler", "DistributedOptimizer",
                "SyncBatchNorm", "Checkpoints", "broadcast_parameters",
                "broadcast_optimizer_state", "record", "errors", "__version__"}
    import mpitrain

    assert promised <= set(mpitrain.__all__)


@pytest.mark.parametrize("module", ["mpitrain", "mpitrain.collectives", "mpitrain.start",
                                    "mpitrain.cli", "mpitrain.config"])
def test_importing_it_imports_nothing_heavy(module):
    heavy = subprocess.run(
        [sys.executable, "-c", f"import sys, {module}; print(*sorted({{'torch', 'numpy', 'mpi4py', "
         "'h5py'} & set(sys.modules)))"], cwd=ROOT, capture_output=True, text=True, check=True)
    assert heavy.stdout.strip() == ""
