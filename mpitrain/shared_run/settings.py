"""Records what all jobs of a shared run must have in common."""

from typing import Any

from mpitrain.checkpoint.experiment import SHOWN, options_of
from mpitrain.checkpoint.settings import UNSET, differences, plain
from mpitrain.data import Sampler
from mpitrain.errors import Mismatch
from mpitrain.shared_run.learner import Learner
from mpitrain.utils.optimizer_list import members_of
from mpitrain.utils.torch_compat import unwrapped_name
from mpitrain.utils.user_code import warn

BATCH = "global batch"
ORDER = "length", "seed", "shuffle", "order", "weights", "chunks"  # of `Sampler.state_dict`


def of_training(learner: Learner, optimizer: Any, options: dict[str, Any]) -> dict[str, Any]:
    synchronizer, optimizers = options["synchronizer"], members_of(optimizer)
    fields = {name: x for name, x in vars(synchronizer).items() if name != "between"}
    return {
        "format": 1,
        "synchronizer": {type(synchronizer).__name__: plain(fields)},
        "compressor": plain(options["compressor"]),
        "optimizer": [type(each).__name__ for each in optimizers],
        **options_of(optimizers),
        "model": {
            name: layout + ", trained" * (name in learner.trained)
            for name, layout in learner.layout.items()
        },
    }


def of_data(sampler: Sampler) -> dict[str, Any]:
    state = sampler.state_dict()
    return {"sampler": {name: state.get(name) for name in ORDER}, BATCH: sampler.global_batch}


def compare(run: dict[str, Any], job: dict[str, Any], directory: str) -> None:
    """Raise Mismatch for a known difference. The learning rate may follow the job's batch."""
    if "model" in run:  # older directories name activation checkpointing
        run = run | {"model": {unwrapped_name(name): x for name, x in run["model"].items()}}
    known, others = list[str](), list[str]()
    for name in (name for name in job if name != BATCH):
        scaled = name == "optimizer.lr" and run.get(BATCH) != job[BATCH]
        for differs, phrase in differences(run.get(name, UNSET), job[name], name):
            (known if differs and name in run and not scaled else others).append(phrase)
    if known:
        raise Mismatch(
            f"{directory} holds another run: {'; '.join(known[:SHOWN])}. Use its settings, or give "
            "SharedRun a new directory, and this one as start_from to continue from it"
        )
    if others:
        warn(f"this job joins {directory}, although {'; '.join(others[:SHOWN])}")
