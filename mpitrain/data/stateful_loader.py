"""The private names of torchdata's StatefulDataLoader, which keeps its last iterator."""

import sys
from typing import Any

from mpitrain.utils.private_names import declare, is_available

FEATURE = "noticing the running workers of a StatefulDataLoader"
MODULE = "torchdata.stateful_dataloader.stateful_dataloader"
declare(FEATURE, f"{MODULE}.StatefulDataLoader()", "_iterator _initial_iter_for_state_dict")
declare(FEATURE, f"{MODULE}._StatefulBaseDataLoaderIter()", "_finished")


def has_workers_for_next_loop(loader: Any) -> bool:
    """Return whether `state_dict()` has started workers that the next loop will use."""
    return _is_stateful(loader) and loader._initial_iter_for_state_dict


def has_unfinished_loop(loader: Any) -> bool:
    """Return whether the workers of a loop still run. After a `break`, they do until the next."""
    return _is_stateful(loader) and loader._iterator is not None and not loader._iterator._finished


def _is_stateful(loader: Any) -> bool:
    kind = getattr(sys.modules.get(MODULE), "StatefulDataLoader", ())
    return isinstance(loader, kind) and is_available(FEATURE)
