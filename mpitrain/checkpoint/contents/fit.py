"""Refuses a resume that would load without an error, and then train wrongly."""

from collections.abc import Collection, Mapping
from typing import Any

from torch.optim import Optimizer

from mpitrain.checkpoint.contents import names, per_rank
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.errors import Mismatch
from mpitrain.utils.optimizer_list import has_known_step, members_of


def check_nothing_omitted(
    reader: Reader, parts: Mapping[str, Any], dropped: Collection[str]
) -> None:
    """Raise Mismatch if an optimizer would resume without its saved scheduler or scaler."""
    if parts["optimizer"] is None:
        return
    for part in ("scheduler", "scaler"):
        document = reader.document(part)
        # A GradScaler that is not enabled has no state.
        if document and document["state"] and parts[part] is None and part not in dropped:
            raise Mismatch(
                f"it has a {document['class']}, which this resume would lose: pass it as {part}=, "
                f"or drop it with {part}=False"
            )
    if parts["scheduler"] is not None:
        further = [key for key in reader.document("state") or () if key.startswith("scheduler[")]
        if not parts["state"].keys() >= {*further}:
            raise Mismatch(
                f"it has {len(further) + 1} schedulers: pass them all as a list in scheduler=, or "
                "drop them with scheduler=False"
            )


def check_optimizers_fit_ranks(reader: Reader, parts: Mapping[str, Any], size: int) -> None:
    """Raise Mismatch if an optimizer has divided its state among another number of ranks.

    All ranks would get rank 0's share. The state may also differ for local steps, or for gradients
    that a method has not averaged. Then rank 0's is whole, as is that of torch's own optimizers.
    """
    index = reader.index
    if size == index.world_size or reader.method_keys():
        return
    items = {
        f"state[{key!r}]": item
        for key, item in parts["state"].items()
        if isinstance(item, Optimizer) and per_rank.path_of(key) in index.datasets
    }
    if parts["optimizer"] is not None and not per_rank.differ_by_rounding(reader, "optimizer"):
        items["optimizer="] = parts["optimizer"]
    for label, item in items.items():
        for member in map(names.unwrapped_optimizer, members_of(item)):
            if not has_known_step(member):
                raise Mismatch(
                    f"each of the {index.world_size} ranks that saved it had its own state of "
                    f"{type(member).__name__}, and there are {size}: resume on "
                    f"{index.world_size}, or leave out {label} to start with a new optimizer"
                )
