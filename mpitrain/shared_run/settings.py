"""Records what all jobs of a shared run must have in common."""

from typing import Any

from mpitrain.checkpoint.settings import (
    NO_RECORD,
    SettingVerdict,
    differences,
    options_of,
    plain,
    summarize,
)
from mpitrain.data import Sampler
from mpitrain.errors import Mismatch
from mpitrain.shared_run.learner import Learner
from mpitrain.utils.log import get_logger
from mpitrain.utils.optimizer_list import members_of
from mpitrain.utils.torch_compat import unwrapped_name

LOG = get_logger(__name__)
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
    may_differ = {BATCH} if run.get(BATCH) == job[BATCH] else {BATCH, "optimizer.lr"}
    changed = []
    for name, value in job.items():
        for difference in differences(run.get(name, NO_RECORD), value, name):
            if difference.verdict is SettingVerdict.CHANGED and name not in may_differ:
                changed.append(difference)
            else:
                LOG.info("joining %s: %s", directory, difference)
    if changed:
        raise Mismatch(
            f"{directory} holds another run: {summarize(changed)}. Use its settings, or give "
            "SharedRun a new directory, and this one as start_from to continue from it"
        )
