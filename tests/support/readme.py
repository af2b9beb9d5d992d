"""The README's training loop as a program."""

import re
from pathlib import Path

README = (Path(__file__).resolve().parents[2] / "README.md").read_text()
GIVEN = """
from torch.utils.data import DataLoader, TensorDataset
torch.manual_seed(0)
Model = lambda: torch.nn.Linear(4, 1)
dataset = TensorDataset(torch.randn(640, 4), torch.randn(640, 1))
loss_of = torch.nn.functional.mse_loss
"""
# 200 steps, which are slow until the file `fast` exists.
PACED = """
import os, pathlib, time
dataset = TensorDataset(torch.randn(1280, 4), torch.randn(1280, 1))
calls = []
def loss_of(output, target):
    calls.append(1)
    if len(calls) == 2 and comm.rank == 0:
        with open("starts", "a") as file:
            print(step - 1, file=file)
    time.sleep(0 if os.path.exists("fast") else 0.6)
    return torch.nn.functional.mse_loss(output, target)
"""
RESULT = """
if comm.rank == 0:
    pathlib.Path("result").write_bytes(model.weight.detach().numpy().tobytes())
"""


def program(sign, more=""):
    """Return the side of the diff whose lines carry `sign`, with what it takes for granted."""
    diff = re.search("```diff\n(.*?)```", README, re.DOTALL)[1].splitlines()
    lines = [line[1:] for line in diff if not line or line[0] in (" ", sign)]
    start = lines.index("model = Model()")
    return "\n".join([*lines[:start], GIVEN, more, *lines[start:]])


def paced(call="mt.should_stop()"):
    """Return the loop, asking by `call`. A start adds its step to `starts`; the end, `result`."""
    return program("+", PACED).replace("mt.should_stop()", call) + RESULT
