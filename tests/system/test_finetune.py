"""jobs/finetune.py with a tiny model and no download. On ranks: see hsdp_trainer_cases.py."""

import re
import shutil
from pathlib import Path

import pytest
import tiny_gpt2

import mpitrain as mt

pytestmark = pytest.mark.frameworks
JOBS = Path(__file__).resolve().parents[2] / "jobs"


@pytest.fixture
def finetune(monkeypatch, tmp_path):
    """Return a function that runs the program in this process, which then imports Transformers."""
    monkeypatch.syspath_prepend(JOBS)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    from finetune import main

    model, *options = tiny_gpt2.arguments(tmp_path)
    options += ["--steps=3", f"--out={tmp_path / 'out'}"]
    return lambda *more, model=model: main([str(model), *options, *more])


@pytest.mark.long
@pytest.mark.rare
def test_finetune_writes_what_from_pretrained_loads_and_resumes_only_its_own_run(
    finetune, tmp_path, capsys
):
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    mt.allow("finished_run")  # this process stands for many starts
    finetune()
    finetune("--steps=6")
    printed = capsys.readouterr()
    assert "resuming from" in printed.err
    folder = tmp_path / "out" / "model"
    tokens = torch.tensor(AutoTokenizer.from_pretrained(folder)(tiny_gpt2.TEXT)["input_ids"])
    held_out = tokens[: 168 * 16].view(168, 16)[-16:]
    loss = AutoModelForCausalLM.from_pretrained(folder)(held_out, labels=held_out).loss.item()
    assert float(re.findall(r"(\S+) after;", printed.out)[-1]) == pytest.approx(loss, abs=1e-4)
    assert "nothing to train" not in printed.err
    finetune("--steps=6", "--save-every=2")
    assert "nothing to train: the checkpoint has 6 steps" in capsys.readouterr().err
    for name, value in ("--lr", "0.02"), ("--context", "8"), ("--compressor", "int8"):
        with pytest.raises(Exception, match=f"a run with {name} .*, not '?{value}"):
            finetune(name, value)
    with pytest.raises(Exception, match="a run with model .*, not .*other/tiny"):
        finetune(model=shutil.copytree(tmp_path / "tiny", tmp_path / "other" / "tiny"))
    (tmp_path / "text.txt").write_text(tiny_gpt2.TEXT + "more")
    with pytest.raises(Exception, match="holds checkpoints of .* give another --out"):
        finetune()


@pytest.mark.long
@pytest.mark.rare
@pytest.mark.parametrize(
    "data, message",
    [
        (b"", "empty"),
        (b"too short", "9 tokens, too few"),
        ("café ".encode("cp1252") * 500, "--encoding cp1252"),
        (b"\x89PNG\r\n\x1a\n" + bytes(500), "is not text"),
    ],
    ids=range(4),
)
def test_finetune_names_what_is_wrong_with_a_text(finetune, tmp_path, data, message):
    (tmp_path / "text.txt").write_bytes(data)
    with pytest.raises(ValueError, match=message):
        finetune()


@pytest.mark.long
@pytest.mark.rare
def test_finetune_names_what_is_wrong_with_a_model_or_option(finetune, tmp_path):
    for model in ("nobody/nothing", tmp_path / "missing", tmp_path):
        with pytest.raises(ValueError, match="cannot load .* folder or Hub name"):
            finetune(model=model)
    with pytest.raises(ValueError, match="at most 32 tokens"):
        finetune("--context=33")
    with pytest.raises(ValueError, match="--shard 2 on 1 ranks"):
        finetune("--shard=2")
    with pytest.raises(ValueError, match="did you mean 'int8'"):
        finetune("--compressor=int88")
    for name in ("vocab.json", "merges.txt"):
        (tmp_path / "tiny" / name).unlink()
    with pytest.raises(ValueError, match="has no tokenizer"):
        finetune()
