"""Writes a tiny GPT-2 folder and a text for jobs/finetune.py, without importing Transformers."""

import json

import numpy as np
from safetensors.numpy import save_file

WIDTH, POSITIONS = 16, 32
LETTERS = "abcdefghijklmnopqrstuvwxyz.ĠĊ"  # byte-level BPE writes a space as Ġ and a newline as Ċ
TEXT = "the quick brown fox jumps over the lazy dog.\n" * 60
LINEAR = {"attn.c_attn": (1, 3), "attn.c_proj": (1, 1), "mlp.c_fc": (1, 4), "mlp.c_proj": (4, 1)}


def write_model(folder):
    """Write the model and its tokenizer, which has one token for each letter; return `folder`."""
    folder.mkdir()
    vocabulary = {token: number for number, token in enumerate(["<|endoftext|>", *LETTERS])}
    config = {"model_type": "gpt2", "vocab_size": len(vocabulary), "n_positions": POSITIONS}
    config |= {"n_embd": WIDTH, "n_layer": 1, "n_head": 2, "bos_token_id": 0, "eos_token_id": 0}
    config["architectures"] = ["GPT2LMHeadModel"]  # TRL looks the class up by it
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "vocab.json").write_text(json.dumps(vocabulary))
    (folder / "merges.txt").write_text("#version: 0.2\n")
    shapes = {"wte.weight": (len(vocabulary), WIDTH), "wpe.weight": (POSITIONS, WIDTH)}
    for name, (rows, columns) in LINEAR.items():
        shapes[f"h.0.{name}.weight"] = rows * WIDTH, columns * WIDTH
        shapes[f"h.0.{name}.bias"] = (columns * WIDTH,)
    random = np.random.default_rng(0)
    tensors = {name: random.normal(0, 0.02, shape) for name, shape in shapes.items()}
    for name in ("h.0.ln_1", "h.0.ln_2", "ln_f"):
        tensors |= {f"{name}.weight": np.ones(WIDTH), f"{name}.bias": np.zeros(WIDTH)}
    tensors = {f"transformer.{name}": value.astype(np.float32) for name, value in tensors.items()}
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    return folder


def arguments(folder):
    """Write the model and the text into `folder`; return arguments of finetune.py that use them."""
    (folder / "text.txt").write_text(TEXT.replace("\n", "\r\n"), "utf-8-sig", newline="")
    model = write_model(folder / "tiny")
    return [str(model), f"--data={folder / 'text.txt'}", "--context=16", "--lr=0.01"]
