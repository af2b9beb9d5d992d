"""What updates in parts keep in memory beside parameters, gradients and state: nothing."""

import subprocess
import sys
import weakref
from pathlib import Path

import pytest
import torch

from mpitrain.comm.threaded import run
from mpitrain.optim.deferred import shards

SUPPORT = Path(__file__).parents[2] / "support"
LOOP = """
import sys, torch
from deferred import MODES, trained

def one_step(model, opt, step, x):
    scaler = vars(model).setdefault("scaler", torch.amp.GradScaler("cpu"))
    opt.zero_grad(set_to_none=False)
    for part in (x, x):
        scaler.scale(model(part).square().mean()).backward()
    scaler.unscale_(opt)
    if mode == "priority":
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(opt)
    scaler.update()

torch.optim.SGD([torch.zeros(1, requires_grad=True)]).step()
plain = set(sys.modules)  # what any program that trains has loaded
for mode in MODES:
    trained(mode, one_step)
more = [name for name in set(sys.modules) - plain if name.startswith("torch.distributed")]
assert not more, more
"""


@pytest.mark.long
def test_gradients_under_way_load_no_other_kind_of_tensor():
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", LOOP],
        cwd=SUPPORT,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr


def test_state_that_moves_between_ranks_is_not_there_twice(monkeypatch):
    monkeypatch.setattr(shards, "TOGETHER", 256)  # bytes: of one parameter
    count = 6

    def program(comm):
        half = slice(32 * comm.rank, 32 * comm.rank + 32)
        views = [torch.zeros(64) for _ in range(count)]
        pieces = [
            shards.Piece(i, 0, half.start, half.stop, view[half], view, object())
            for i, view in enumerate(views)
        ]
        state = {i: {"moment": torch.full((32,), float(i))} for i in range(count)}
        old = [weakref.ref(has["moment"]) for has in state.values()]
        left = []
        for index, has in shards.gather(pieces, state, views, comm):
            assert torch.equal(has["moment"], torch.full((64,), float(index)))
            state[index] = {}
            left.append(sum(ref() is not None for ref in old))
        return left

    assert run(2, program) == [list(range(count - 1, -1, -1))] * 2
