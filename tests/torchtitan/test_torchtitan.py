"""torchtitan_method.py with torchtitan from its package, in .venv-torchtitan, on two replicas.

The oracles are `torchtitan.train` for dense gradients, and an uninterrupted run for a resume.
"""

import json
import os
import random
import string
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
from launched import execute
from plans import ROOT

pytestmark = pytest.mark.rare
PYTHON = ROOT / ".venv-torchtitan" / "bin" / "python"
EXAMPLE = str(ROOT / "jobs" / "examples" / "torchtitan_method.py")
STEPS = list(range(1, 8))
PLAIN = ["torchtitan.train"]
LEAN = [EXAMPLE, "--synchronizer", "lean_diloco"]
TOP_K = [EXAMPLE, "--compressor", "top_k"]
STOPPED = 76  # the exit code


class Case(NamedTuple):
    model: str
    command: list
    parallelism: dict
    settings: dict
    ranks: int = 4
    stages: int = 1  # on each rank
    has_microbatches: bool = False


EXPERTS = {"expert_parallel_degree": 2}
PIPELINE = {
    "pipeline_parallel_degree": 2,
    "pipeline_parallel_schedule": "Interleaved1F1B",
    "num_pp_microbatches": 2,
}
ACCUMULATION = {"training.num_tokens_per_train_step": 64}
CASES = {
    "replicas": Case("llama", TOP_K, {}, ACCUMULATION, ranks=2, has_microbatches=True),
    "experts": Case("deepseek", LEAN, EXPERTS, {"checkpointer.async_mode": "async"}),
    "tensor": Case("deepseek", TOP_K, EXPERTS | {"tensor_parallel_degree": 2}, {}),
    "pipeline": Case(
        "llama", [*TOP_K, "--synchronizer", "diloco"], PIPELINE, {}, stages=2, has_microbatches=True
    ),
}


def write_inputs(folder):
    """Write a tokenizer of single letters, and random documents, where the recipes look."""
    letters, generator = string.ascii_lowercase, random.Random(0)
    documents = [{"text": "".join(generator.choices(letters, k=40))} for _ in range(200)]
    files = {
        "tokenizer/vocab.txt": "\n".join(["<s>", "</s>", *letters]),
        "tokenizer/merges.txt": "",
        "tokenizer/tokenizer_config.json": json.dumps({"bos_token": "<s>", "eos_token": "</s>"}),
        "c4_test/data.json": "\n".join(map(json.dumps, documents)),
    }
    for name, text in files.items():
        path = folder / "tests" / "assets" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def launch(case, folder, code, **runs):
    """Run each (command, settings) in one launch. Return the records by run, step and rank."""
    recipe = ["--module", "debug_models", "--config", case.model]
    common = {"parallelism": case.parallelism, "training.steps": len(STEPS), **case.settings}
    commands = {
        name: (command + recipe, {"dump_folder": name, **common, **settings})
        for name, (command, settings) in runs.items()
    }
    environ = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HOME": str(folder / "cache")}
    environ.pop("PYTHONDONTWRITEBYTECODE", None)  # pip compiled nothing
    launcher = PYTHON, "-m", "mpitrain", "launch", "-n", case.ranks
    arguments = Path(__file__).with_name("on_cpus.py"), json.dumps(commands)
    ended = execute(*launcher, *arguments, environ=environ, cwd=folder, timeout=600)
    (folder / f"{'-'.join(runs)}.log").write_text(ended.stdout + ended.stderr)
    assert ended.returncode == code, ended.stderr
    return {name: read_steps(folder, name, case.ranks) for name in runs}


def read_steps(folder, name, ranks):
    steps = {}
    for rank in range(ranks):
        for record in map(json.loads, (folder / f"{name}-{rank}.jsonl").read_text().splitlines()):
            steps.setdefault(record["step"], []).append(record)
    return steps


def steps_with_equal_replicas(steps, key):
    return [
        step
        for step, ranks in steps.items()
        if all(record[key] == ranks[record["replicas"][0]][key] for record in ranks)
    ]


@pytest.fixture(scope="module", autouse=True)
def packages():
    execute("make", ".venv-torchtitan/.packages", cwd=ROOT, code=0, timeout=1500)


@pytest.fixture(scope="module", params=CASES)
def case(request):
    return CASES[request.param]


@pytest.fixture(scope="module")
def folder(case, tmp_path_factory):
    return tmp_path_factory.mktemp("torchtitan")


@pytest.fixture(scope="module")
def runs(case, folder):
    write_inputs(folder)
    first = launch(
        case,
        folder,
        STOPPED,
        plain=(PLAIN, {"training.steps": 3}),
        dense=([EXAMPLE], {"training.steps": 3}),
        stopped=(case.command, {"checkpointer.interval": 100}),
    )
    # A save ends a round, so the uninterrupted run saves where the other one has stopped.
    saving = {"checkpointer.interval": max(first["stopped"])}
    resumed = case.command, saving | {"dump_folder": "stopped"}
    return first | launch(case, folder, 0, resumed=resumed, uninterrupted=(case.command, saving))


def test_a_dense_method_matches_plain_torchtitan(case, runs, folder):
    assert {record["stages"] for record in runs["dense"][3]} == {case.stages}
    for rank in range(case.ranks):
        dense, plain = (dict(np.load(folder / f"{name}-{rank}.npz")) for name in ("dense", "plain"))
        for key, expected in plain.items():
            # Two microbatches on two replicas: each run rounds three sums, in its own order.
            tolerance = 6 * np.finfo(np.float32).eps * np.linalg.norm(expected)
            assert np.linalg.norm(dense[key] - expected) <= tolerance, (rank, key)
    if not case.has_microbatches:
        assert runs["dense"] == runs["plain"]


def test_the_method_changes_the_updates_on_every_rank(runs):
    for dense, record in zip(runs["dense"][1], runs["uninterrupted"][1], strict=True):
        assert record["before"] == dense["before"]
        assert record["after"] not in (dense["before"], dense["after"])


def test_replicas_differ_only_within_a_round(case, runs):
    round_length = max(runs["stopped"]) if "--synchronizer" in case.command else 1

    assert steps_with_equal_replicas(runs["uninterrupted"], "before") == STEPS[::round_length]


def test_router_biases_move_and_stay_equal_between_replicas(case, runs):
    steps = runs["uninterrupted"]

    assert steps_with_equal_replicas(steps, "biases") == STEPS
    assert (steps[1][0]["biases"] != steps[5][0]["biases"]) == (case.model == "deepseek")


def test_a_signal_to_one_rank_stops_all_and_the_resume_is_exact(runs):
    assert max(runs["stopped"]) in (2, 3)  # should_stop is one call late, unless steps are slow
    assert [*runs["stopped"], *runs["resumed"]] == STEPS
    assert runs["stopped"] | runs["resumed"] == runs["uninterrupted"]


def test_local_steps_start_from_the_weights_of_a_plain_checkpoint(tmp_path):
    """torchtitan loads after registration, so the method must not keep the initial weights."""
    write_inputs(tmp_path)
    model = {
        "training.steps": 3,
        "checkpointer.interval": 2,
        "checkpointer.initial_load_path": f"{tmp_path}/plain/checkpoint/step-1",
    }
    whole = model | {
        "checkpointer.initial_load_model_only": False,
        "checkpointer.exclude_from_loading": ["method_0"],
    }
    loads = {
        f"{name}{seed}": (LEAN, settings | {"debug.seed": seed})
        for name, settings in {"model": model, "whole": whole}.items()
        for seed in (1, 2)
    }
    case = Case("llama", LEAN, {}, {}, ranks=2)

    runs = launch(case, tmp_path, 0, plain=(PLAIN, {"training.steps": 1}), **loads)

    saved = runs["plain"][1][0]["after"]
    assert runs["model1"][1][0]["before"] == runs["whole1"][2][0]["before"] == saved
    assert runs["model1"] == runs["model2"]
    assert runs["whole1"] == runs["whole2"]
