"""Keeps the commits of an elastic function as snapshots, and continues from one after a restart.

Each call of such a function has a directory of its own, which the launcher removes when it ends.
So a restarted program repeats its calls in order, and each continues from its own last commit.
"""

import functools
import io
import itertools
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any, Concatenate

import torch

from mpitrain.errors import UsageError
from mpitrain.horovod import process_sets
from mpitrain.horovod.elastic.torch_state import Committed, TorchState
from mpitrain.runtime import attempts, launch, steps

LOCAL = "/dev/shm"
_calls = itertools.count()


def run[**P, Result](
    func: Callable[Concatenate[Any, P], Result],
) -> Callable[Concatenate[Any, P], Result]:
    """Decorate a training function whose first argument is a `TorchState`.

    All ranks must call the function. It first gives them the state of rank 0. If `mpitrain launch
    --max-restarts` has restarted the program, that is the state of the last `commit`, also on
    another number of ranks, and the state's reset callbacks are called.
    """

    @functools.wraps(func)
    def wrapper(state: Any, *args: P.args, **kwargs: P.kwargs) -> Result:
        if not isinstance(state, TorchState):
            raise UsageError(
                f"{func.__name__}({type(state).__name__}, ...): the first argument of a function "
                "under hvd.elastic.run must be a hvd.elastic.TorchState"
            )
        if (attempt := launch.attempt()) is None:  # no restart can follow
            state.sync()
            return func(state, *args, **kwargs)
        from mpitrain.checkpoint import Checkpoints

        folder = attempts.state_folder(attempt.run_dir, launch.job_id())
        folder.mkdir(mode=0o700, exist_ok=True)  # it holds pickles
        with Checkpoints(Path(folder, str(next(_calls))), keep=1, local=LOCAL) as checkpoints:
            commits = Commits(checkpoints)
            commits.resume(state)
            outer, state._on_commit = state._on_commit, commits.take
            try:
                return func(state, *args, **kwargs)
            finally:
                state._on_commit = outer

    return wrapper


class Commits:
    """The snapshots of one call. As their `data`, it makes them hold the ranks' generators."""

    def __init__(self, checkpoints: Any) -> None:
        self._checkpoints = checkpoints
        self._step = 0

    def take(self, committed: Committed) -> None:
        """Take a snapshot of rank 0's state. Collective."""
        # The launcher judges progress by the step, so it goes on from that of an earlier call.
        self._step = max(self._step, steps.current() or 0) + 1
        extra = _encode(committed) if process_sets.rank() == 0 else {}
        self._checkpoints.snapshot(self._step, data=self, extra=extra)

    def resume(self, state: TorchState) -> None:
        """Load the newest snapshot into `state`, if there is one, and synchronize. Collective."""
        extra: dict[str, Any] = {}
        self._step = self._checkpoints.load(data=self, extra=extra)
        if self._step:
            state._continue_from(_decode(extra))
        state.sync()
        for sampler in state._samplers() if self._step else ():
            sampler.note_restart()

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        pass


def _encode(committed: Committed) -> dict[str, Any]:
    """Pickle all but the plain tensors, which a snapshot writes without a further copy."""
    tensors: dict[int, torch.Tensor] = {}

    class Pickler(pickle.Pickler):
        def persistent_id(self, value: Any) -> object:
            if type(value) is not torch.Tensor or value.layout is not torch.strided:
                return None
            tensors[id(value)] = value.detach()
            return id(value), value.device.type, value.requires_grad

    file = io.BytesIO()
    try:
        Pickler(file).dump(committed)
    except (pickle.PicklingError, TypeError, AttributeError) as error:
        raise UsageError(
            f"commit: a value of the TorchState cannot be pickled ({error}); leave it out, or give "
            "its object state_dict() and load_state_dict()"
        ) from error
    return {"pickle": torch.frombuffer(file.getbuffer(), dtype=torch.uint8), "tensors": tensors}


def _decode(extra: dict[str, Any]) -> Committed:
    class Unpickler(pickle.Unpickler):
        def persistent_load(self, saved: Any) -> torch.Tensor:
            key, device_type, requires_grad = saved
            tensor: torch.Tensor = extra["tensors"][key].to(device_type)
            return tensor.requires_grad_(requires_grad)

    committed: Committed = Unpickler(io.BytesIO(extra["pickle"].numpy())).load()
    return committed
