"""Runs one program after the other in the same ranks: on_request.py FOLDER. See manual.py.

Request N is the file FOLDER/N.json. Rank R answers with N.R.out, N.R.err and, last, N.R.pt.
"""

import gc
import itertools
import json
import os
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from unittest import mock

import strict
import torch
import torch.distributed as dist

import mpitrain as mt

sys.path.append(str(Path(__file__).parents[2] / "support"))
import listing  # noqa: E402

IDLE_SECONDS = 1800  # after which the tests are taken to have died


def wait_for(request):
    deadline = time.monotonic() + IDLE_SECONDS
    while not request.exists():
        assert time.monotonic() < deadline, "no further request came"
        time.sleep(0.02)
    return json.loads(request.read_text())


@contextmanager
def redirected(stream, path):
    """Redirect the descriptor, because log handlers keep the stream for later programs."""
    original = os.dup(stream.fileno())
    with open(path, "w") as file:
        os.dup2(file.fileno(), stream.fileno())
    try:
        yield
    finally:
        stream.flush()
        os.dup2(original, stream.fileno())
        os.close(original)


def flat_weights(model):
    """Return None without a model, or for shards whose process group is destroyed."""
    if not isinstance(model, torch.nn.Module):
        return None
    parameters = [p.detach() for p in model.parameters()]
    if any(hasattr(p, "full_tensor") for p in parameters) and not dist.is_initialized():
        return None
    whole = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in parameters]
    return torch.cat([tensor.flatten() for tensor in whole])


def run(path):
    """Run a program as `__main__`, and return the weights of its `model`."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__file__ = path
    try:
        exec(compile(Path(path).read_text(), path, "exec"), vars(main))
    except SystemExit as exit:
        assert not exit.code, exit
    weights = flat_weights(vars(main).get("model"))
    for value in vars(main).values():
        if isinstance(value, mt.Checkpoints):
            value.close()  # as an exit would, or a later process takes this for a second job
    if dist.is_initialized():
        dist.destroy_process_group()
    mt.shutdown()
    vars(main).clear()
    return weights


def serve(folder, rank):
    for number in itertools.count():
        request = wait_for(folder / f"{number}.json")
        if request is None:
            return
        os.chdir(request["cwd"])
        stem = f"{folder}/{number}.{rank}"
        with (
            redirected(sys.stdout, f"{stem}.out"),
            redirected(sys.stderr, f"{stem}.err"),
            mock.patch.dict(os.environ, MASTER_PORT=str(request["port"])),
            mock.patch.multiple(sys, argv=request["argv"], path=[request["cwd"], *sys.path]),
            strict.quiet(),
        ):
            weights = run(request["argv"][0])
            gc.collect()
        torch.save(weights, f"{stem}.partial")
        os.rename(f"{stem}.partial", f"{stem}.pt")


with listing.one_lister():
    serve(Path(sys.argv[1]), os.environ["RANK"])
