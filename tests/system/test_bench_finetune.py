"""`mpitrain bench finetune` with a tiny GPT-2, against plain torch in one process."""

import copy
import json
from argparse import Namespace

import pytest
import torch
from launched import mpitrain
from plans import ROOT

from mpitrain.cli.bench.finetune_loop import split_tokens

pytestmark = pytest.mark.frameworks
TEXT = " ".join(f"the square of {n} is {n * n}." for n in range(300))
SETTINGS = {"steps": 8, "batch": 2, "context": 32, "held_out": 4, "seed": 1, "lr": 0.01}
BETA, PAD = 0.8, 0.03
EXACT = ["gloo:dense", "hook:dense", "optimizer:dense"]
LOSSY = ["gloo:fp16", "gloo:power_sgd(rank=4)", "hook:int8", "hook:local_sgd(every=4)+int8"]
LOSSY.insert(0, "optimizer:one_bit_diloco(every=2,overlap=True)")
LOCAL = ["gloo:local_sgd(every=2,start=1)", "optimizer:local_sgd(every=2,start=1)", "none"]
TRAINER = ["gloo:dense", "gloo:fp16", "hook:lean_diloco"]
ONE_STEP = SETTINGS | {"steps": 1}  # so that the order of Trainer's sampler does not matter


def tiny_model(folder):
    """Save a GPT-2 without dropout and a byte tokenizer; return the model and TEXT's tokens."""
    from transformers import ByT5Tokenizer, GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    dropout = dict.fromkeys(["resid_pdrop", "embd_pdrop", "attn_pdrop"], 0.0)
    sizes = {"vocab_size": 384, "n_positions": 128, "n_embd": 64, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, **dropout, bos_token_id=1, eos_token_id=1))
    tokenizer = ByT5Tokenizer()
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return model, torch.tensor(tokenizer(TEXT)["input_ids"])


def reference_losses(model, tokens, ranks, settings):
    """Return the held-out loss by step of one process with the batches of all ranks."""
    model = copy.deepcopy(model)
    batches, held_out = split_tokens(tokens, Namespace(**settings), ranks)
    optimizer = torch.optim.AdamW(model.parameters(), SETTINGS["lr"], (BETA, 0.999), weight_decay=0)
    losses = {0: model(held_out, labels=held_out).loss.item()}
    for step, batch in enumerate(batches.flatten(1, 2), 1):
        optimizer.zero_grad()
        model(batch, labels=batch).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        losses[step] = model(held_out, labels=held_out).loss.item()
    return losses


def command(options):
    options = options | {"model": "model", "data": "text", "beta": BETA}
    flags = (f"--{name.replace('_', '-')}={value}" for name, value in options.items())
    return f"bench finetune {' '.join(flags)}"


@pytest.mark.long
def test_contenders_train_alike_in_the_own_loop_and_in_trainer(environ, tmp_path):
    model, tokens = tiny_model(tmp_path / "model")
    losses = reference_losses(model, tokens, 3, SETTINGS)
    (tmp_path / "text").write_text(TEXT)
    (tmp_path / "trainer.jsonl").write_text("an earlier line\n")
    loop = SETTINGS | {"target": (losses[2] + losses[4]) / 2, "eval_from": 2, "eval_every": 2}
    loop |= {"contenders": ",".join(EXACT + LOSSY + LOCAL), "json": "loop.json", "pad": PAD}
    trainer = ONE_STEP | {"contenders": ",".join(TRAINER), "json": "trainer.jsonl"}
    launch = "launch", "-n", 3, "--no-tag-output", ROOT / "tests/cluster/programs/commands.py"
    commands = f"{command(trainer)} --trainer", f"{command(loop)} --interleave"

    ended = mpitrain(*launch, *commands, environ=environ, cwd=tmp_path, code=0)

    rows = json.loads((tmp_path / "loop.json").read_text())["rows"]
    check_loop({row["contender"]: row for row in rows}, losses, model)
    earlier, *lines = (tmp_path / "trainer.jsonl").read_text().splitlines()
    check_trainer(*map(json.loads, lines), reference_losses(model, tokens, 3, ONE_STEP), model)
    assert earlier == "an earlier line" and not list(tmp_path.glob("bench-finetune-*"))
    table = [line.split()[-1] for line in ended.stdout.splitlines() if line.startswith("  ")]
    assert [name for name in table if name != "contender"] == [
        *TRAINER,
        *(row["contender"] for row in rows),
    ]


def check_trainer(dense, fp16, lean, losses, model):
    expected = {str(step): loss for step, loss in losses.items()}
    assert dense["losses"] == pytest.approx(expected, abs=1e-4)
    assert fp16["losses"] == pytest.approx(expected, abs=1e-2) and fp16["losses"] != dense["losses"]
    assert dense["losses"]["1"] != lean["losses"]["1"] < lean["losses"]["0"] == dense["losses"]["0"]
    assert dense["sent"] is None and lean["sent"] > 0
    assert dense["peak"] > 4 * 4 * model.num_parameters()  # weights, gradients and two moments


def check_loop(rows, losses, model):
    assert rows.keys() == {*EXACT, *LOSSY, *LOCAL}
    torchs, ours, alone = (rows[name]["evaluations"][1]["loss"] for name in LOCAL)
    assert torchs == pytest.approx(ours, abs=1e-4)
    assert min(abs(ours - losses[4]), abs(alone - losses[4])) > 1e-3
    assert all(row["reached"] for row in rows.values())
    expected = pytest.approx({2: losses[2], 4: losses[4]}, abs=1e-4)
    for name, row in rows.items():
        measured = {entry["step"]: entry["loss"] for entry in row["evaluations"]}
        assert name not in EXACT or measured == expected
        assert name not in LOSSY or measured[4] != rows["gloo:dense"]["evaluations"][1]["loss"]
        assert min(row["step_seconds"]) >= PAD
    assert rows[LOSSY[0]]["sent"] < 0.1 * rows["optimizer:dense"]["sent"]  # no exact average
    assert rows[LOSSY[-1]]["evaluations"][0]["step"] == 4  # not within its round
    dense = 4 * 2 * (2 / 3) * 4 * sum(param.numel() for param in model.parameters())
    assert rows["optimizer:dense"]["sent"] == pytest.approx(dense, rel=0.02)
    assert 0.25 * dense < rows["hook:int8"]["sent"] < 0.3 * dense
