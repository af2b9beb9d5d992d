"""The programs of jobs/ and of two pages train on GPUs, in one launch of example_cases.py."""

import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
from pages import blocks

ROOT = Path(__file__).resolve().parents[3]
EXAMPLES = ROOT / "jobs" / "examples"
BACKENDS = {  # of torch.distributed. The programs that do not start MPI come first.
    "ddp_loop": "nccl",
    "muon_diloco": "nccl",
    "cluster": "nccl",
    "fsdp2": "nccl",
    "hsdp_dcp": "nccl",
    "lightning_trainer": "nccl",
    "lightning_cli": "nccl",
    "lightning_hydra": "nccl",
    "lightning_hsdp": "nccl",
    "accelerate_loop": "nccl",
    "peft_lora": "nccl",
    "trl_sft": "nccl",
    "finetune": "nccl",
    "fabric_loop": "nccl",
    "three_ways": "gloo",
    "loop": None,
    "guide": None,
    "validation": None,
    "custom_compressor": None,
    "tensorboard_logging": None,
    "train_text": None,
}
SHARDED = {"fsdp2", "hsdp_dcp", "lightning_hsdp"}
PAGES = "cluster", "guide"  # whose first program is run
ARGUMENTS = {
    "cluster": "--steps=2 --out=runs/cluster",
    "peft_lora": "notes.txt",
    "trl_sft": "notes.txt",
    "finetune": "tiny --data=notes.txt --context=16 --steps=2 --compressor=int8",
    "train_text": "--data=squares.txt --steps=2 --context=16 --layers=1 --width=16 --heads=2",
}
SHORTER = {  # file: the text to replace, and its replacement
    "task.py": ("randn(512,", "randn(64,"),
    "loop.py": ("128_000", "64"),
    "guide.py": ("randn(1280,", "randn(64,"),
    "validation.py": ("randn(1000,", "randn(100,"),
    "hsdp_dcp.py": ("step < 16", "step < 8"),
    "peft_lora.py": ("distilbert/distilgpt2", "tiny"),
    "trl_sft.py": ("distilbert/distilgpt2", "tiny"),
}
ONE_GPU = """
from unittest import mock
with mock.patch("torch.cuda.device_count", return_value=1):
    exec(open("ddp_loop.py").read().replace("runs/ddp", "runs/one_gpu"))
"""


def write_programs(folder):
    import tiny_gpt2

    for file in (*EXAMPLES.glob("*.*"), *EXAMPLES.parent.glob("*.py")):
        shutil.copy(file, folder)
    for page in PAGES:
        source = blocks(f"{page}.md", "python")[0].text
        (folder / f"{page}.py").write_text(source.replace("runs/mine", f"runs/{page}"))
    for name, (old, new) in SHORTER.items():
        source = (folder / name).read_text()
        assert old in source, name
        (folder / name).write_text(source.replace(old, new))
    (folder / "one_gpu.py").write_text(ONE_GPU)
    with mock.patch.object(tiny_gpt2, "POSITIONS", 128):  # on GPUs, TRL pads to this length
        tiny_gpt2.write_model(folder / "tiny")
    (folder / "notes.txt").write_text("".join(f"the fox {'z' * n}.\n" for n in range(16)))
    (folder / "squares.txt").write_text("".join(f"{n} squared is {n * n}. " for n in range(200)))


@pytest.fixture(scope="module")
def launch(tmp_path_factory):
    if not (ROOT / ".venv" / "recipes" / ".packages").exists():
        report = pytest.fail if "CI" in os.environ else pytest.skip
        report("the recipes' libraries are not installed: run `make recipes`")
    write_programs(folder := tmp_path_factory.mktemp("examples"))
    command = ["timeout", "--kill-after=40", "400", sys.executable, "-m", "mpitrain", "launch"]
    command += ["-n", "2", "-m", "stand_in.kernels", Path(__file__).with_name("example_cases.py")]
    command += [f"{name}.py {ARGUMENTS.get(name, '')}" for name in (*BACKENDS, "one_gpu")]
    offline = {"HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "0", "HF_HOME": str(folder / "hf")}
    return folder, subprocess.run(
        command,
        cwd=folder,
        env=os.environ | offline,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
    )


def load_records(launch, name):
    folder, result = launch
    files = sorted(folder.glob(f"{name}.?.pt"))
    assert len(files) == 2, result.stderr
    return [torch.load(file) for file in files]


def test_every_example_is_run_or_imported_by_one_that_is():
    sources = {path.stem: path.read_text() for path in EXAMPLES.glob("*.py")}
    imported = re.findall(r"(?m)^from (\w+) import", "".join(sources.get(x, "") for x in BACKENDS))
    del sources["torchtitan_method"]  # needs its own environment; tests/torchtitan runs it on CPUs
    assert not set(sources) - set(BACKENDS) - set(imported)


@pytest.mark.parametrize("name", BACKENDS)
def test_each_rank_trains_on_its_gpu(launch, name):
    records = load_records(launch, name)

    for rank, record in enumerate(records):
        assert record["devices"] == {f"cuda:{rank}"}
        assert record["backends"] == {BACKENDS[name]}
        assert 0 < (record["final"] - record["initial"]).norm() < torch.inf
    assert torch.equal(records[0]["final"], records[1]["final"]) == (name not in SHARDED)


def test_two_ranks_beside_one_gpu_train_the_same_model_on_the_cpu(launch):
    _, result = launch
    on_cpu, on_gpu = (load_records(launch, name)[0] for name in ("one_gpu", "ddp_loop"))

    assert result.returncode == 0, result.stderr
    assert result.stdout.count("use `mpitrain launch -n 1`") == 1
    assert on_cpu["devices"] == {"cpu"}
    torch.testing.assert_close(on_gpu["final"], on_cpu["final"])


def test_ranks_that_do_not_know_their_local_rank_stay_on_the_cpu(monkeypatch, capsys):
    monkeypatch.delenv("LOCAL_WORLD_SIZE", raising=False)

    assert runpy.run_path(str(EXAMPLES / "devices.py"))["choose_device"]().type == "cpu"
    assert "mpitrain launch" in capsys.readouterr().out
