"""Keeps the commits of an elastic function as snapshots, and continues from one after a restart.

Each call of such a function has a directory of its own, which the launcher removes when it ends.
A restarted program need not repeat its calls: it may skip some, by a checkpoint of its own. So a
call finds its directory by its function, its plain arguments and the state with which it begins.

The exception is a job's first call, until it has returned. No other can be meant then, so it is
found even if the program has other random weights, or has loaded a checkpoint.
"""

import functools
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, Concatenate

from mpitrain.errors import UsageError
from mpitrain.horovod import process_sets
from mpitrain.horovod.elastic.commit import Commit
from mpitrain.horovod.elastic.torch_state import TorchState
from mpitrain.horovod.state import broadcast_object
from mpitrain.runtime import attempts, launch, steps
from mpitrain.utils import filesystem
from mpitrain.utils.digests import exact_digest

LOCAL = "/dev/shm"
FIRST_CALL = "first-call"  # a file with the name of its directory; empty once it has returned
_calls: Counter[int] = Counter()  # of this process, by their digests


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
        is_root, name = process_sets.rank() == 0, None
        if is_root:
            arguments = [func.__qualname__, *args, *(kwargs[key] for key in sorted(kwargs))]
            name = _name_of_call(folder, state, arguments)
        with Checkpoints(folder / broadcast_object(name), keep=1, local=LOCAL) as checkpoints:
            commits = Commits(checkpoints)
            commits.resume(state)
            outer, state._on_commit = state._on_commit, commits.take
            try:
                result = func(state, *args, **kwargs)
            finally:
                state._on_commit = outer
        if is_root:
            filesystem.replace_file(folder / FIRST_CALL, b"")
        return result

    return wrapper


def _name_of_call(folder: Path, state: TorchState, arguments: list[object]) -> str:
    """Return the name of the directory, in `folder`, of a call that begins now."""
    plain = [value for value in arguments if isinstance(value, (int, float, str))]
    digest = exact_digest(plain, state._digest())
    is_first = not _calls
    _calls[digest] += 1
    name = f"{digest:08x}-{_calls[digest]}"
    if not is_first:
        return name
    folder.mkdir(mode=0o700, exist_ok=True)  # it holds pickles
    filesystem.LookupCache(str(folder)).refresh()
    try:
        return filesystem.read_file(folder / FIRST_CALL).decode() or name
    except FileNotFoundError:
        filesystem.replace_file(folder / FIRST_CALL, name.encode())
        return name


class Commits:
    """The snapshots of one call. As their `data`, it makes them hold the ranks' generators."""

    def __init__(self, checkpoints: Any) -> None:
        self._checkpoints = checkpoints
        self._step = 0

    def take(self, committed: Commit) -> None:
        """Take a snapshot of rank 0's state. Collective."""
        # The launcher judges progress by the step, so it goes on from that of an earlier call.
        self._step = max(self._step, steps.current() or 0) + 1
        extra = committed if process_sets.rank() == 0 else {}
        self._checkpoints.snapshot(self._step, data=self, extra=extra)

    def resume(self, state: TorchState) -> None:
        """Load the newest snapshot into `state`, if there is one, and synchronize. Collective."""
        extra: dict[str, Any] = {}
        self._step = self._checkpoints.load(data=self, extra=extra)
        if self._step:
            state._continue_from(extra)
        state.sync()
        for sampler in state._samplers() if self._step else ():
            sampler.note_restart()

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        pass
