"""Lists what all jobs of a shared run must have in common, and checks a job that joins."""

from collections.abc import Mapping
from typing import Any

from mpitrain.checkpoint.setting_values import options_of
from mpitrain.checkpoint.settings import Policy, Refused, SettingsRecord, summarize
from mpitrain.data import Sampler
from mpitrain.errors import Mismatch
from mpitrain.shared_run.learner import Learner
from mpitrain.utils.log import get_logger
from mpitrain.utils.optimizer_list import members_of
from mpitrain.utils.torch_compat import unwrapped_name

LOG = get_logger(__name__)
BATCH = "global batch"  # the size of a job
RATE = "optimizer.lr"
ORDER = "length", "seed", "shuffle", "order", "weights", "chunks"  # of `Sampler.state_dict`
COMMON = Policy(Refused.ALWAYS)
FOLLOWS_BATCH = Policy(Refused.ALWAYS, scales=True)


def describe_training(
    experiment: str, samples: int, learner: Learner, optimizer: Any, options: Mapping[str, Any]
) -> SettingsRecord:
    """Return a job's settings, except those of its data. `options` hold its method."""
    synchronizer, optimizers = options["synchronizer"], members_of(optimizer)
    fields = {name: x for name, x in vars(synchronizer).items() if name != "between"}
    method = {
        "synchronizer": {type(synchronizer).__name__: fields},
        "compressor": options["compressor"],
        "optimizer": [type(each).__name__ for each in optimizers],
    }
    model = {
        name: f"{layout}, trained" if name in learner.trained else layout
        for name, layout in learner.layout.items()
    }
    job = SettingsRecord()
    job.add({"experiment": experiment, "samples": samples, "format": 1, **method}, COMMON)
    for name, values in options_of(optimizers).items():
        job.add({name: values}, FOLLOWS_BATCH if name == RATE else COMMON)
    job.add({"model": model}, COMMON)
    return job


def add_data(job: SettingsRecord, sampler: Sampler) -> None:
    state = sampler.state_dict()
    job.add({"sampler": {name: state.get(name) for name in ORDER}}, COMMON)
    job.add({BATCH: sampler.global_batch}, Policy(Refused.NEVER))


def check_joining(job: SettingsRecord, run: dict[str, Any], directory: str) -> None:
    """Raise Mismatch if `job` is known to differ from the stored settings of the `run`."""
    if "model" in run:  # older directories name activation checkpointing
        run = run | {"model": {unwrapped_name(name): x for name, x in run["model"].items()}}
    changes, unknown = job.compare(run, is_resized=run.get(BATCH) != job.values[BATCH])
    for difference in changes + unknown:
        LOG.info("joining %s: %s", directory, difference)
    if refused := [change for change in changes if change.is_refused]:
        raise Mismatch(
            f"{directory} holds another run: {summarize(refused)}. Use its settings, or give "
            "SharedRun a new directory, and this one as start_from to continue from it"
        )
