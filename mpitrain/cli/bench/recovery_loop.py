"""The program of the ranks that `mpitrain bench recovery` kills; see `recovery_jobs`.

The contenders share the example job's model, AdamW, the data and the loop. Torch is imported inside
functions, because the imports are timed and a contender must load only what it needs.
"""

import importlib
import json
import os
import shutil
import signal
import socket
import sys
import time
from pathlib import Path
from typing import Any

from mpitrain.utils import resources

BATCH, CONTEXT = 8, 128  # as in the example job


class Mpitrain:
    """DistributedOptimizer with node-local snapshots."""

    MODULES = "mpitrain.comm.world", "mpitrain.optim.optimizer", "mpitrain.checkpoint.checkpoints"

    def __init__(self, model: Any, optimizer: Any, storage: Path) -> None:
        import mpitrain as mt

        self.rank = mt.init().rank
        self.checkpoints = mt.Checkpoints(storage / "checkpoints", local=storage)
        self.model, self.optimizer = model, mt.DistributedOptimizer(optimizer, model)

    def load(self) -> int:
        return int(self.checkpoints.load(self.model, self.optimizer))

    def save(self, step: int) -> None:
        self.checkpoints.snapshot(step, self.model, self.optimizer)

    def close(self) -> None:
        self.checkpoints.close()


class Torchrun:
    """DistributedDataParallel over gloo with torch.distributed.checkpoint."""

    MODULES = ("torch.distributed.checkpoint.state_dict",)

    def __init__(self, model: Any, optimizer: Any, storage: Path) -> None:
        import torch
        import torch.distributed as dist

        store, self.rank, size = next(dist.rendezvous("env://"))
        # torchrun keeps its store, where gloo would find the addresses of the old ranks.
        attempt = (store.add("started ranks", 1) - 1) // size
        store = dist.PrefixStore(f"attempt {attempt}", store)
        dist.init_process_group("gloo", store=store, rank=self.rank, world_size=size)
        # The model's buffers are constant.
        self.model = torch.nn.parallel.DistributedDataParallel(model, broadcast_buffers=False)
        self.optimizer, self.storage = optimizer, storage

    def load(self) -> int:
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint.state_dict import set_state_dict

        steps = self._saved_steps()
        if not steps:
            return 0
        state = self._state()
        dcp.load(state, checkpoint_id=self.storage / str(steps[-1]))
        set_state_dict(self.model, self.optimizer, **state)
        return steps[-1]

    def save(self, step: int) -> None:
        import torch.distributed.checkpoint as dcp

        dcp.save(self._state(), checkpoint_id=self.storage / str(step))
        if self.rank == 0:
            for old in self._saved_steps()[:-2]:
                shutil.rmtree(self.storage / str(old))

    def close(self) -> None:
        import torch.distributed as dist

        dist.destroy_process_group()

    def _state(self) -> dict[str, Any]:
        from torch.distributed.checkpoint.state_dict import get_state_dict

        model, optimizer = get_state_dict(self.model, self.optimizer)
        return {"model_state_dict": model, "optim_state_dict": optimizer}

    def _saved_steps(self) -> list[int]:
        """Return the steps of the complete checkpoints: the metadata is written last."""
        return sorted(int(path.parent.name) for path in self.storage.glob("*/.metadata"))


def forward(trainer: Mpitrain | Torchrun, step: int) -> Any:
    """Return the loss on this rank's batch of `step`: bytes that count up from a random one."""
    import torch

    generator = torch.Generator().manual_seed(step * 65537 + trainer.rank)
    first = torch.randint(256, (BATCH, 1), generator=generator)
    tokens = (first + torch.arange(CONTEXT + 1)) % 256
    logits = trainer.model(tokens[:, :-1])
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def update(trainer: Mpitrain | Torchrun, loss: Any) -> None:
    trainer.optimizer.zero_grad()
    loss.backward()
    trainer.optimizer.step()


def main(name: str, address: str, storage: Path, every: int, width: int) -> None:
    """Resume, do a step and report it; then train until the kill that the benchmark asks for."""
    ends = {"start": time.monotonic()}
    import torch

    kind = Torchrun if name == "torchrun" else Mpitrain
    for module in ("torch._dynamo", *kind.MODULES):  # every torch optimizer imports the first
        importlib.import_module(module)
    sys.path.insert(0, str(resources.example_folder()))
    example = importlib.import_module("model")
    ends["imports"] = time.monotonic()

    torch.manual_seed(0)
    model = example.GPT(width=width, context=CONTEXT)
    trainer = kind(model, torch.optim.AdamW(model.parameters(), lr=1e-3), storage)
    ends["init"] = time.monotonic()
    resumed = trainer.load()
    ends["load"] = time.monotonic()
    update(trainer, loss := forward(trainer, resumed + 1))
    ends["first step"] = time.monotonic()

    updates = int(trainer.optimizer.state[model.head.weight]["step"])
    report = {"rank": trainer.rank, "resumed": resumed, "updates": updates, "loss": loss.item()}
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rw") as stream:
        connection.connect(address)
        os.dup(connection.fileno())  # the benchmark sees the stream end only with the process
        print(json.dumps({**report, "ends": ends}), file=stream, flush=True)
        if request := stream.readline():
            last, victim = json.loads(request)
            for step in range(resumed + 2, last + 1):
                if (step - 1) % every == 0:
                    trainer.save(step - 1)
                loss = forward(trainer, step)
                if (step, trainer.rank) == (last, victim):
                    print(time.monotonic(), file=stream, flush=True)
                    os.kill(os.getpid(), signal.SIGKILL)
                update(trainer, loss)
    trainer.close()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], Path(sys.argv[3]), int(sys.argv[4]), int(sys.argv[5]))
