"""Trains one small model through each interface, and compares it with plain torch in one process.

A rank has the same batch in every step, so the reference does not depend on a library's sampler.
"""

import importlib
from collections import Counter
from collections.abc import Callable
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

import mpitrain as mt
from mpitrain.utils.digests import differing_ranks, exact_digest

WIDTH = 130  # fills neither the last block of int8 nor the last shard
PERIOD, SAVE_STEP, LAST_STEP = 2, 4, 6
BATCHES = 7  # ranks repeat them, so the reference's cost does not grow with the job
METHODS: dict[str, dict[str, Any]] = {
    "dense": {},
    "int8": {"compressor": "int8"},
    "local steps": {"synchronizer": mt.LocalSGD(every=PERIOD)},
}
# Errors are relative to a parameter's change, which is about a tenth of its size. int8 rounds
# twice to 1/127 of a block's maximum; at four standard deviations, that is an error of 1.3 %.
FLOAT32_ERROR, INT8_ERROR = 1e-4, 0.03
LIGHTNING = "lightning" if find_spec("lightning") else "pytorch_lightning"
PACKAGES = {"lightning": [LIGHTNING], "transformers": ["transformers", "accelerate"]}


class TrialModel(nn.Module):
    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.first, self.second = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        return {"loss": (self.second(self.first(x).tanh()) - x).square().mean()}

    def configure_optimizers(self) -> torch.optim.SGD:
        return torch.optim.SGD(self.parameters(), lr=0.5, momentum=0.5)


class Stage(NamedTuple):
    """One start of a run: it resumes from `folder`, trains up to step `steps`, and saves."""

    comm: Any
    method: dict[str, Any]
    folder: Path
    steps: int


def batch_of(rank: int) -> Tensor:
    return torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(1 + rank % BATCHES))


def train_step(model: nn.Module, optimizer: Any, batch: Tensor) -> None:
    optimizer.zero_grad()
    model(batch)["loss"].backward()
    optimizer.step()


def run_steps(stage: Stage, group: Any, **parts: Any) -> None:
    batch = batch_of(stage.comm.rank).to(stage.comm.device)
    with mt.Checkpoints(stage.folder, comm=group) as checkpoints:
        for _ in range(checkpoints.load(**parts), stage.steps):
            train_step(parts["model"], parts["optimizer"], batch)
        checkpoints.save(stage.steps, **parts)


def own_loop(stage: Stage, model: TrialModel) -> None:
    optimizer = mt.DistributedOptimizer(model.configure_optimizers(), model, **stage.method)
    run_steps(stage, stage.comm, model=model, optimizer=optimizer)
    optimizer.close()


def hook_loop(wrap: Callable[[TrialModel], nn.Module], stage: Stage, model: TrialModel) -> None:
    wrapped = wrap(model)
    optimizer = model.configure_optimizers()
    options = {"synchronizer": "bsp", **stage.method}  # dense gradients pass the hook too
    state = {"method": mt.register_synchronizer(wrapped, optimizer, **options)}
    run_steps(stage, dist.group.WORLD, model=wrapped, optimizer=optimizer, state=state)


@cache
def device_mesh() -> Any:
    """Return a replica for each node, or two on a single node, if the ranks divide evenly."""
    comm = mt.init()
    replicas = max(2, comm.node_count)
    shape = (comm.size, 1) if comm.size % replicas else (replicas, comm.size // replicas)
    return dist.init_device_mesh(comm.device.type, shape, mesh_dim_names=("replicate", "shard"))


def shard(model: TrialModel) -> TrialModel:
    from torch.distributed.fsdp import fully_shard

    for module in model.second, model:
        fully_shard(module, mesh=device_mesh())
    return model


def lightning_loop(stage: Stage, model: TrialModel) -> None:
    lightning = importlib.import_module(LIGHTNING)
    adapter = importlib.import_module(f"mpitrain.{LIGHTNING}")

    class Module(lightning.LightningModule):  # type: ignore[name-defined]
        def training_step(self, batch: Tensor) -> Any:
            return model(batch)

        def configure_optimizers(self) -> torch.optim.SGD:
            return model.configure_optimizers()

    module = Module()
    module.model = model
    trainer = lightning.Trainer(
        accelerator=stage.comm.device.type,
        strategy=adapter.MPITrainStrategy(resume=True, **stage.method),
        default_root_dir=stage.folder,
        max_steps=stage.steps,
        barebones=True,
    )
    trainer.fit(module, torch.utils.data.DataLoader(dataset(stage.comm)))


def transformers_loop(stage: Stage, model: TrialModel) -> None:
    from transformers import Trainer, TrainingArguments

    from mpitrain.transformers import train

    arguments = TrainingArguments(
        str(stage.folder),
        use_cpu=stage.comm.device.type == "cpu",
        max_steps=stage.steps,
        per_device_train_batch_size=1,
        max_grad_norm=0,
        lr_scheduler_type="constant",
        disable_tqdm=True,
        report_to="none",
    )
    data = [{"x": batch} for batch in dataset(stage.comm)]
    optimizers = model.configure_optimizers(), None
    train(Trainer(model, arguments, train_dataset=data, optimizers=optimizers), **stage.method)


def dataset(comm: Any) -> Any:
    return [batch_of(comm.rank)] * (LAST_STEP * comm.size)


LOOPS: dict[str, Callable[[Stage, Any], None]] = {
    "own loop": own_loop,
    "ddp": partial(hook_loop, nn.parallel.DistributedDataParallel),
    "fsdp2": partial(hook_loop, shard),
    "lightning": lightning_loop,
    "transformers": transformers_loop,
}


def reference(size: int, shards: int, period: int, steps: int) -> list[Tensor]:
    """Return the float64 weights of replicas of `shards` ranks, averaged every `period` steps.

    SGD is linear in the gradients, so a period of 1 is dense training.
    """
    counts = Counter(first % BATCHES for first in range(0, size, shards))
    batches = [torch.cat([batch_of(first + k) for k in range(shards)]) for first in counts]
    models = [TrialModel(0).double() for _ in counts]
    optimizers = [model.configure_optimizers() for model in models]

    def average(copies: Any) -> None:
        total = sum(count * x for count, x in zip(counts.values(), copies, strict=True))
        for x in copies:
            x.data.copy_(total / counts.total())

    for step in range(1, steps + 1):
        for model, optimizer, batch in zip(models, optimizers, batches, strict=True):
            train_step(model, optimizer, batch.double())
        for copies in zip(*(model.parameters() for model in models), strict=True):
            if step % period == 0:
                average(copies)
            if step == SAVE_STEP:  # a save also averages the momentum
                pairs = zip(optimizers, copies, strict=True)
                average([optimizer.state[x]["momentum_buffer"] for optimizer, x in pairs])
    return [param.detach() for param in models[0].parameters()]


def first_differing_rank(comm: Any, weights: list[Tensor]) -> int | None:
    """Return the first rank whose CPU tensors are not rank 0's. Collective."""
    others = differing_ranks(comm.all_gather_object(exact_digest(*weights)))
    return others[0] if others else None


def check(comm: Any, loop: str, method: str, folder: Path) -> tuple[str, str]:
    """Train, save, and resume in a model of another seed; return verdict and reason. Collective."""
    if missing := [name for name in PACKAGES.get(loop, []) if not find_spec(name)]:
        return "SKIP", f"{missing[0]} is not installed"
    if loop == "lightning" and comm.device.type not in ("cpu", "cuda"):
        return "SKIP", f"Lightning has no accelerator {comm.device.type!r}"
    if comm.size == 1 and method != "dense":
        return "SKIP", "one rank sends nothing"
    shards = device_mesh().size(1) if loop == "fsdp2" else 1
    period = PERIOD if method == "local steps" else 1
    limit = INT8_ERROR if method == "int8" else FLOAT32_ERROR
    names, initial = zip(*TrialModel(0).state_dict().items(), strict=True)
    for seed, steps, fault in (0, SAVE_STEP, "wrong gradients"), (1, LAST_STEP, "wrong resume"):
        model = TrialModel(seed).to(comm.device)
        LOOPS[loop](Stage(comm, METHODS[method], folder, steps), model)
        weights = [param.detach() for param in model.parameters()]
        weights = [(x.full_tensor() if isinstance(x, DTensor) else x).cpu() for x in weights]
        if rank := first_differing_rank(comm, weights):
            return "FAIL", f"{fault}: the weights of ranks 0 and {rank} differ"
        triples = zip(weights, reference(comm.size, shards, period, steps), initial, strict=True)
        errors = [float(x.dist(expected) / expected.dist(start)) for x, expected, start in triples]
        errors = comm.broadcast_object(errors)  # so that all ranks return together
        worst = int(torch.tensor(errors).argmax())  # NaN, if there is one
        found = f"{errors[worst]:.1e} from plain torch"
        if not errors[worst] <= limit:
            return "FAIL", f"{fault}: {names[worst]} is {found}; the limit is {limit:g}"
    if method == "int8" and max(errors) < FLOAT32_ERROR:
        return "FAIL", "the gradients were not compressed"
    return "PASS", f"{found} after a save and resume; ranks are equal"
