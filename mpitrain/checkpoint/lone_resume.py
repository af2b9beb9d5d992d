"""Keeps the ranks of torchrun or mp.spawn from resuming with what is one rank's own.

A rank that works alone reads the state of the rank that wrote the file. That is right for what all
ranks share. A generator counts as shared if both ranks have it in the same state before the load,
which they learn through the group's store. No rank waits for more than that writer.

The generators of numpy and Python differ in every program that leaves them unseeded. So they are
no reason to refuse, and the rank gets new ones, as after a resume on more ranks.
"""

import json
import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from mpitrain.checkpoint.contents import rng, streams
from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.checkpoint.reading.opening import Index
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.comm import ranks, world
from mpitrain.config import environment
from mpitrain.runtime import launch
from mpitrain.utils import run_clock
from mpitrain.utils.checkpointable import traits_of
from mpitrain.utils.digests import exact_digest
from mpitrain.utils.refusals import refuse
from mpitrain.utils.torch_compat import store_of

OFTEN_UNSEEDED = {"numpy", "python"}
_loads: Counter[str] = Counter()  # by directory


class LoneResume:
    """One load. Create it first, because other ranks may wait for that.

    It does nothing unless this process `works_alone`, and training continues from `parts`.
    """

    def __init__(self, directory: Directory, parts: Parts, works_alone: bool) -> None:
        self._history, self._streams = directory.history, parts.streams
        self._size = 1
        if works_alone and parts.is_resumable:
            self._group = world.default_group()
            self._size = self._group.size() if self._group else launch.count_torch_processes()
        if self._size == 1:
            return
        self._rank = ranks.in_job()[0]
        path = os.path.abspath(directory.path)
        _loads[path] += 1
        self._key = f"mpitrain generators before load {_loads[path]} from {path} on rank "
        states = rng.capture() | {name: each.capture() for name, each in parts.streams.items()}
        self._digests = {name: exact_digest(state) for name, state in states.items()}
        if self._group:
            with suppress(RuntimeError):  # the process that served the store has ended
                store_of(self._group).set(f"{self._key}{self._rank}", json.dumps(self._digests))

    @contextmanager
    def loading(self, index: Index, parts: Parts) -> Iterator[None]:
        """Enclose the load of `index`. Raises UsageError before it."""
        if self._size == 1:
            yield
            return
        line = self._history.saves.get(index.name)
        writer = line.author.rank if line and line.author.rank < self._size else 0
        if self._rank == writer:
            yield
            return
        generators = self._find_own_generators(writer)
        own = [f"the random generator {name!r}" for name in sorted(generators - OFTEN_UNSEEDED)]
        if own := own + _find_per_rank_parts(parts):
            refuse(
                "inexact_resume",
                f"rank {self._rank} of {self._size} would resume from {index.path} with what may "
                f"be rank {writer}'s own: {', '.join(own)}. Give Checkpoints "
                "comm=torch.distributed.group.WORLD, and call save() and load() on all ranks; "
                "that also loads this checkpoint",
            )
        yield
        if generators:
            self._reseed(generators)

    def _find_own_generators(self, writer: int) -> set[str]:
        """Return the generators that are not known to be equal on that rank."""
        key = f"{self._key}{writer}"
        theirs: dict[str, int] = {}
        deadline = run_clock.now() + environment().warn_after
        with suppress(RuntimeError):
            while self._group and not theirs and run_clock.now() < deadline:
                if store_of(self._group).check([key]):
                    theirs = json.loads(store_of(self._group).get(key))
                time.sleep(0.01)
        if not theirs:
            return set(self._digests)
        # A GPU's generator is missing until the rank has used the GPU.
        return {name for name, own in self._digests.items() if theirs.get(name, own) != own}

    def _reseed(self, names: set[str]) -> None:
        loaded = rng.capture()
        seed = rng.seed_new_rank(self._rank, loaded)
        rng.restore({name: state for name, state in loaded.items() if name not in names})
        for name in names & self._streams.keys():
            stream = self._streams[name]
            stream.restore(streams.of_new_rank(name, stream.capture(), seed))


def _find_per_rank_parts(parts: Parts) -> list[str]:
    """Return the arguments that training does not keep equal on all ranks."""
    names = [
        f"state[{name!r}]"
        for name, item in parts.state.items()
        if not isinstance(item, Module | Optimizer | LRScheduler)
    ]
    if parts.data is not None and not traits_of(parts.data).replicated:
        names.append("data")
    return names
