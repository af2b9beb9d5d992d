"""The programs of jobs/examples run with the real libraries; recipe_cases.py has the checks."""

import ast
import re
import runpy
from pathlib import Path

import pytest
from launched import PROGRAMS

pytestmark = pytest.mark.frameworks
ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "jobs" / "examples"
SOURCES = {path.stem: path.read_text() for path in EXAMPLES.glob("*.py")}
RECIPES = [  # in one launch; those of FSDP2 need four ranks, and are in hsdp_trainer_cases.py
    # First: event files are read by name, and a process's 10th precedes its 9th.
    "tensorboard_logging",
    "loop",
    "custom_compressor",
    "ddp_loop",
    "muon_diloco",
    "fabric_loop",
    "lightning_trainer",
    "lightning_cli",
    "lightning_hydra",
    "hydra_template",
    "accelerate_loop",
    "diffusion_ema",
    "text_data",
    "peft_lora",
    "trl_sft",
    "trl_lora",
]


def used_names(source):
    """Return the dotted names that a program imports, or reaches through what it imports."""
    nodes = list(ast.walk(ast.parse(source)))
    imports = {}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imports |= {alias.asname or alias.name: prefix + alias.name for alias in node.names}
    names = set(imports.values())
    for node in nodes:
        if isinstance(node, ast.Attribute) and (owner := imports.get(ast.unparse(node.value))):
            names.add(f"{owner}.{node.attr}")
    return names


def test_every_example_is_run_or_imported_by_one_that_is():
    cases = (PROGRAMS / "hsdp_trainer_cases.py").read_text()
    sharded = re.findall(r'recipe_cases.check\("(\w+)"\)', cases)
    run = {*sharded, *RECIPES} & set(SOURCES)
    run |= {"three_ways", "validation"}  # by test_manual_ddp.py and test_manual_guide.py
    run |= {"torchtitan_method"}  # by tests/torchtitan
    imported = {name.partition(".")[0] for stem in run for name in used_names(SOURCES[stem])}
    assert not set(SOURCES) - run - imported


def test_the_manual_lists_every_example_file_and_the_loop_first():
    page = (ROOT / "docs" / "examples.md").read_text()
    listed = re.findall(r"\]\(\.\./jobs/examples/([\w.]+)\)", page)
    assert set(listed) == {path.name for path in EXAMPLES.glob("[!.]*.*")}
    assert listed[0] == "loop.py"


def test_the_manual_shows_the_hydra_directory_of_the_example():
    shown = re.search(r"(?s)```yaml\n(.*?)```", (ROOT / "docs" / "lightning.md").read_text())[1]
    assert "dir: runs/" in shown and shown in (EXAMPLES / "lightning_hydra.yaml").read_text()


def test_the_examples_use_only_the_names_of_the_api_page():
    sections = runpy.run_path(str(ROOT / "docs" / "api.py"))["SECTIONS"]
    public = {f"mpitrain.{name}" for names in sections.values() for name in names.split()}
    for stem, source in SOURCES.items():
        ours = {name for name in used_names(source) if re.match(r"mpitrain\.(?!horovod)", name)}
        assert ours <= public, stem
        assert not re.findall(r"\._[a-z]\w*", source), stem


@pytest.mark.parametrize(
    "program, error",
    [
        ("warn('untrue')", "untrue"),
        ("get_logger('mpitrain.part').warning('untrue')", "untrue"),
        ("get_logger('mpitrain.part').warning('untrue'); raise SystemExit(75)", "untrue"),
        ("warnings.simplefilter('ignore')", "overridden the filter"),
        ("get_logger('mpitrain').setLevel('ERROR')", "silenced the logger"),
    ],
)
def test_a_program_that_warns_or_hides_warnings_is_not_quiet(program, error):
    strict = runpy.run_path(str(PROGRAMS / "strict.py"))
    with pytest.raises((AssertionError, Warning), match=error), strict["quiet"]():
        exec(program, strict)


@pytest.mark.long
def test_recipes_match_their_references_and_resume(run_launch, libraries, tmp_path):
    import tiny_gpt2

    tiny_gpt2.write_model(tmp_path / "tiny")
    lines = (tiny_gpt2.TEXT[start : start + 10 + start % 9] for start in range(32))
    (tmp_path / "notes.txt").write_text("".join(line.replace("\n", " ") + "\n" for line in lines))
    ended = run_launch(2, "recipe_cases.py", tmp_path, *RECIPES, variables=libraries)
    assert ended.code == 0, ended
    assert "".join(ended.output).count("recipe passed") == 2 * len(RECIPES), ended
    assert "are ignored since" not in "".join(ended.errors), "torch's warning about rank and size"
