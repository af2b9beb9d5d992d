"""Writes api.md from the docstrings: python docs/api.py.

It parses the sources, so it needs neither torch nor the frameworks. For the site, `hooks.py` asks
for the same page with mkdocstrings' directives in place of the summaries.
"""

import ast
import copy
import re
import textwrap
from collections.abc import Callable
from functools import cache
from pathlib import Path

PAGE = Path(__file__).resolve().with_suffix(".md")
HEAD = """# Python API

<!-- Generated from the docstrings: python docs/api.py -->

`mt` is `import mpitrain as mt`. All ranks must make a *collective* call; any rank may make a
*local* call alone. The docstrings explain every argument and special case: read them with `help()`,
or on this page of the site (`make docs`).

Other modules are internal, and may change in any release. Type checkers see
`Any` for older parts, such as `init`, `Checkpoints` and `Sampler`, and may misjudge a collective.
"""
TAIL = """## Horovod

`import mpitrain.horovod as hvd` replaces `horovod.torch`, with its `init`, collectives, process
sets, `DistributedOptimizer`, `Compression` and `elastic`. See [the differences](horovod.md).
"""
SECTIONS = {  # names below `mpitrain`
    "A training run": "Run",
    "Initialization": "init shutdown is_initialized",
    "Communication": "Communicator executors.engine.lane.Work comm.lanes.Bound",
    "Training": "DistributedOptimizer utils.traffic.Traffic LARS LAMB Lion Signum SyncBatchNorm "
    "average_parameters broadcast_parameters broadcast_optimizer_state",
    "DDP and FSDP2 models": "register_compression register_synchronizer DDPState FSDPState",
    "Transformers and Lightning": "transformers.train transformers.synchronize "
    "lightning.MPITrainStrategy lightning.last_checkpoint",
    "Data": "Sampler HDF5Dataset data.Seeded Loop check_data",
    "Checkpoints and preemption": "Checkpoints SharedRun should_stop should_save "
    "protect_workers Ending "
    "note_step",
    "Logging": "record Progress trace.span",
    "Compressors": "BF16 FP16 Int8 Int4 Int1 QSGD TernGrad Natural Sign EFSign OneBit TopK FastSGD "
    "GTopK RandomK Threshold DGC ScaleCom PowerSGD compressors.exchange.two_step",
    "Synchronizers": "LeanDiLoCo OneBitDiLoCo LocalSGD DiLoCo SparseLoCo CoCoD EASGD Gossip "
    "Stale SSP Backup ASP MajorityVote OneBitAdam LASG",
    "Your own synchronizer": "synchronizers.LocalMethod synchronizers.Event "
    "synchronizers.LocalRounds synchronizers.ParameterState",
    "Errors": "allow errors",
}
RETURNED = {"Communicator", "Work", "Bound", "Traffic", "DDPState", "FSDPState"}  # not constructed
BASE_OF_STATES = "optim.hooks.registered.RegisteredState"  # it defines their members
SUBCLASSED = {"LocalMethod"}
HANDED_OVER = {"Event", "LocalRounds", "ParameterState"}  # a program calls none of their methods
INTERNAL = re.compile(  # members that only mpitrain calls
    "_(?!_call__).*|chosen|coordinator|fail|gradients|lane|note_step|retire|check_state_dict"
    "|follow|exchange|forward|listen|.*communication_state"
    "|attach|reading_at|duplicate|subgroup|thread_safe|use_table|uses_nccl"
    "|of|(begin|end|abort)_training|should_(stop|save)|is_stop_requested|expect_exit|resumed"
    "|read_answer|unsaved_seconds|ranks"
)
Definition = ast.Module | ast.ClassDef | ast.FunctionDef
FILES: dict[Definition, Path] = {}  # of what `find` has returned


@cache
def find(path: str) -> Definition:
    """Return the definition of a dotted name, following imports."""
    stem = PAGE.parents[1].joinpath(*path.split("."))
    for file in stem.with_suffix(".py"), stem / "__init__.py":
        if file.is_file():
            tree = ast.parse(file.read_bytes())
            FILES[tree] = file.relative_to(PAGE.parents[1])
            return tree
    module, name = path.rsplit(".", 1)
    for node in ast.walk(find(module)):
        if isinstance(node, ast.ClassDef | ast.FunctionDef) and node.name == name:
            FILES[node] = FILES[find(module)]
            return node
        if isinstance(node, ast.ImportFrom) and any(alias.name == name for alias in node.names):
            return find(f"{node.module}.{name}")
    raise LookupError(f"{module} has no {name!r}; update SECTIONS")


def members(path: str) -> dict[str, Definition]:
    """Return the documented members that a program uses. Of methods, it only sets the options."""
    node = find(re.sub("DDPState|FSDPState", BASE_OF_STATES, path))
    if isinstance(node, ast.FunctionDef) or is_dataclass(node) or path.endswith("Strategy"):
        return {}
    if path.rpartition(".")[2] in HANDED_OVER:
        return {}
    defined = [x for x in node.body if isinstance(x, ast.ClassDef | ast.FunctionDef)]
    return {x.name: x for x in defined if ast.get_docstring(x) and not INTERNAL.fullmatch(x.name)}


def is_dataclass(node: Definition) -> bool:
    return isinstance(node, ast.ClassDef) and has_decorator(node, "dataclass")


def has_decorator(node: ast.ClassDef | ast.FunctionDef, name: str) -> bool:
    return any(name in ast.unparse(decorator) for decorator in node.decorator_list)


def signature(node: Definition) -> str:
    """Return the parameters in parentheses, without annotations, or "" if it is not called."""
    if isinstance(node, ast.Module) or node.name in RETURNED or has_decorator(node, "property"):
        return ""
    if isinstance(node, ast.FunctionDef):
        arguments = copy.deepcopy(node.args)
        arguments.args = [x for x in arguments.args if x.arg not in ("self", "cls")]
        for argument in ast.walk(arguments):
            if isinstance(argument, ast.arg):
                argument.annotation = None
        return f"({ast.unparse(arguments)})"
    if is_dataclass(node) or "NamedTuple" in map(ast.unparse, node.bases):
        fields = [ast.unparse(x) for x in node.body if isinstance(x, ast.AnnAssign)]
        fields = [x for x in fields if "ClassVar" not in x and "init=False" not in x]
        text = ", ".join(
            re.sub(":.*? = ", "=", x) if " = " in x else x.partition(":")[0] for x in fields
        )
        return re.sub(r"field\(default=([^,]*),.*?\)", r"\1", f"({text})")
    methods = (x for x in node.body if isinstance(x, ast.FunctionDef))
    return next((signature(x) for x in methods if x.name == "__init__"), "")


def summary(path: str) -> str:
    """Return the entry of a name for api.md: its source file, signature, summary and members."""
    name = path.rpartition(".")[2]
    label = f"mt.{name}" if path.count(".") == 1 else name if name in RETURNED else path
    node = find(path)
    lines = [f"### [`{label}`](../{FILES[node]})", "", first_paragraph(node), ""]
    if parameters := signature(node):
        lines += ["```python", wrap_call(f"{label}{parameters}"), "```", ""]
    for member, definition in members(path).items():
        call = "" if isinstance(definition, ast.ClassDef) else signature(definition)
        lines.append(f"- `.{member}{call}`: {first_paragraph(definition)}")
    return "\n".join(lines).rstrip() + "\n"


def first_paragraph(node: Definition) -> str:
    return " ".join((ast.get_docstring(node) or "").partition("\n\n")[0].split())


def wrap_call(call: str) -> str:
    return textwrap.fill(call, 100, subsequent_indent="    ", break_on_hyphens=False)


def directive(path: str) -> str:
    """Return the entry of a name for the site."""
    constructed = path.rpartition(".")[2] not in RETURNED
    options = {
        "members": list(members(path)),
        "inherited_members": list(members(path)),
        "merge_init_into_class": constructed,
        "show_root_full_path": constructed or path.count(".") == 1,
    }
    return f"::: {path}\n    options: {options}\n"


def render(entry: Callable[[str], str] = summary) -> str:
    """Return the page, with `entry(path)` for each name."""
    lines = [HEAD]
    for title, names in SECTIONS.items():
        lines += [f"## {title}\n", *(entry(f"mpitrain.{name}") for name in names.split())]
    return "\n".join([*lines, TAIL])


if __name__ == "__main__":
    PAGE.write_text(render())
