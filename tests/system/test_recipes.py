"""The programs of docs/recipes.md run with the real libraries; recipe_cases.py has the checks."""

import os
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.frameworks
ROOT = Path(__file__).resolve().parents[2]
RECIPES = [  # in one launch; those of FSDP2 need four ranks, and are in hsdp_trainer_cases.py
    "TensorBoard",  # first: event files are read by name, and a process's 10th precedes its 9th
    "Muon with DiLoCo",
    "Fabric",
    "Lightning on several nodes",
    "LightningCLI",
    "Hydra",
    "Accelerate",
    "LoRA with PEFT",
    "TRL",
]


@pytest.fixture
def variables(environ, tmp_path):
    """The variables that add the recipes' libraries, and keep them off the network."""
    found = [str(path) for path in ROOT.glob(".venv/recipes/lib/python*/site-packages")]
    if not found:
        report = pytest.fail if "CI" in os.environ else pytest.skip
        report("the recipes' libraries are not installed: run `make recipes`")
    paths = filter(None, [*found, environ.get("PYTHONPATH")])
    return {"PYTHONPATH": ":".join(paths), "HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "hf")}


def test_every_recipe_is_launched():
    page = (ROOT / "docs" / "recipes.md").read_text()
    titles = re.findall("(?m)^## (.*)", page)
    sharded = "FSDP2", "HSDP with torch.distributed.checkpoint"
    assert set(titles) == {"Your model and data", *sharded, *RECIPES}
    assert page.count("```python") == len(titles)


@pytest.mark.long
def test_recipes_match_their_references_and_resume(run_launch, variables, tmp_path):
    import tiny_gpt2

    tiny_gpt2.write_model(tmp_path / "tiny")
    lines = (tiny_gpt2.TEXT[start : start + 10 + start % 9] for start in range(32))
    (tmp_path / "notes.txt").write_text("".join(line.replace("\n", " ") + "\n" for line in lines))
    ended = run_launch(2, "recipe_cases.py", tmp_path, *RECIPES, variables=variables)
    assert ended.code == 0, ended
    assert "".join(ended.output).count("recipe passed") == 2 * len(RECIPES), ended
    assert "are ignored since" not in "".join(ended.errors), "torch's warning about rank and size"
