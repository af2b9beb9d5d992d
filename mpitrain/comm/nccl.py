"""Creates, monitors and ends the NCCL communicators that carry GPU tensors.

They are torch's ProcessGroupNCCL, unknown to torch.distributed's registry, so the program's own
groups are not affected. `executors.devices.launch_order` decides when a collective is launched.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from mpitrain.comm.group_channel import Channel
from mpitrain.comm.nccl_collectives import DTYPES, NcclCollectives
from mpitrain.errors import Broken, Error, PeerFailed
from mpitrain.executors.devices.launch_order import LaunchOrder, NcclCall, NcclOperation
from mpitrain.executors.engine.lane import failure
from mpitrain.runtime import exit_hooks
from mpitrain.utils import cpu_share, gpu_threads, nccl_groups, run_clock, torch_compat

if TYPE_CHECKING:
    from mpitrain.executors.engine.engine import Engine

PERIOD = 0.2  # seconds between two checks of the monitor thread
ABORT_SECONDS = 30.0  # then the process exits: a communicator cannot be aborted while it is created
TORCH_MARGIN = 120.0  # seconds by which torch's timeout, which names no rank, exceeds ours
MAX_SECONDS = 1e6  # torch takes no infinite timeout


def new_group(store: Any, rank: int, size: int, timeout: float, device: torch.device) -> Any:
    """Return a process group that connects in its first collective."""
    seconds = min(timeout + TORCH_MARGIN, MAX_SECONDS)
    return torch_compat.nccl_group(store, rank, size, seconds, device)


class Nccl:
    """This rank's NCCL communicators, one for each set of ranks that has used one.

    Args:
        store: Shared by all ranks.
        group: Of all ranks, if there is one already.
        is_default: The user has not asked for NCCL. It then gives way to the program's own groups.
    """

    dtypes = DTYPES

    def __init__(
        self,
        engine: Engine,
        rank: int,
        device: torch.device,
        *,
        store: Any,
        group: Any,
        is_default: bool,
    ) -> None:
        self._engine: Any = engine
        self._rank, self._device = rank, device
        self.is_default = is_default
        self.order = LaunchOrder()
        self._store = store
        self._groups: dict[tuple[int, ...], NcclCollectives] = {}
        if group is not None:
            self._groups[tuple(range(group.size()))] = NcclCollectives(group)
        self._in_flight: deque[tuple[float, NcclOperation]] = deque()  # with the time of launch
        self._closed = threading.Event()
        self._aborting = threading.Lock()
        threading.Thread(target=self._monitor, name="mpitrain nccl", daemon=True).start()

    def call(self, collective: str, **arguments: Any) -> NcclCall:
        """Describe a call of a method of `NcclCollectives`."""
        digest = hash((arguments.get("root", 0), arguments.get("bounds", ()))) % (1 << 62)
        return NcclCall(partial(getattr(NcclCollectives, collective), **arguments), digest)

    def channel(self, ranks: tuple[int, ...]) -> Channel:
        """Return a channel that calls NCCL at once, for use inside an operation's launch."""
        place = ranks.index(self._rank), len(ranks)
        return Channel(*place, lambda x: self._group_of(ranks).group, "cuda", nccl=True)

    def find_obstacle(self, devices: Iterable[torch.device] = ()) -> str:
        """Return why this rank cannot send tensors on `devices` over NCCL now, or ''. Local."""
        for device in devices:
            if device != self._device:
                return f"has tensors on {device}, and its own GPU is {self._device} (comm.device)"
        return nccl_groups.OBSTACLE if self.is_default and nccl_groups.program_has_one() else ""

    def launch(self, operation: NcclOperation) -> None:
        """Enqueue `operation`. The host blocks only while NCCL connects to other ranks."""
        try:
            while self._in_flight and self._in_flight[0][1].arrived():
                self._in_flight.popleft()
            self._in_flight.append((run_clock.now(), operation))
            ranks = operation.label.lane.ranks
            # The first collective starts NCCL's threads, which inherit this one's cores.
            with contextlib.nullcontext() if ranks in self._groups else cpu_share.all_cores():
                operation.enqueue(self._group_of(ranks))
        except Exception as error:
            # torch's all-to-all reports NCCL's errors as a plain RuntimeError.
            if not (isinstance(error, dist.DistError) or "NCCL" in str(error)):
                cause = f"{type(error).__name__}: {error}"
                raise Broken(f"{operation.label.what} on rank {self._rank}: {cause}") from error
            raise PeerFailed(
                f"{operation.label.what}: NCCL failed on rank {self._rank}: {error}; set "
                "NCCL_DEBUG=INFO for details, or use MPITRAIN_DEVICE_BACKEND=mpi"
            ) from error
        except (KeyboardInterrupt, SystemExit) as error:  # the other ranks launch it all the same
            self._engine.fail_all(failure(error, operation.label))
            raise

    def _group_of(self, ranks: tuple[int, ...]) -> NcclCollectives:
        if ranks not in self._groups:
            store = dist.PrefixStore(f"nccl {hash(ranks)}", self._store)
            place = ranks.index(self._rank), len(ranks)
            group = new_group(store, *place, self._engine.timeout, self._device)
            self._groups[ranks] = NcclCollectives(group)
        return self._groups[ranks]

    def _monitor(self) -> None:
        """Abort after any failure: the program may be waiting for the GPU, where nothing raises."""
        gpu_threads.bind()
        completed = None
        while not self._closed.wait(PERIOD):
            if self._engine.broken is not None:
                unfinished = any(not op.completed() for _, op in self._in_flight.copy())
                self.abort(self._engine.broken, fatal=unfinished)
                return
            seconds = self._engine.timeout
            overdue = [op for at, op in self._in_flight.copy() if run_clock.now() - at > seconds]
            # They complete in order. Query rarely, because that breaks a CUDA graph capture.
            if overdue and (operation := overdue[-1]) is not completed:
                if operation.completed():
                    completed = operation
                else:
                    self.time_out(operation, seconds, fatal=True)

    def time_out(self, operation: NcclOperation, seconds: float, fatal: bool = False) -> None:
        """Fail with the watchdog's account of the other ranks, unless it excuses them."""
        if (cause := self._engine.witness.explain(operation.label, seconds)) is not None:
            self.abort(type(cause)(f"in NCCL: {cause}"), fatal)

    def abort(self, cause: Error, fatal: bool = False) -> None:
        """End the kernels that wait for other ranks, and fail the Communicator. Any thread.

        `fatal` ends the process too. A program that gets no exception would go on with the invalid
        result of such a kernel, and might never call mpitrain again.
        """
        engine = self._engine
        # First, so that no invalid result is used; a blocked launch may hold the engine's lock.
        engine.broken = engine.broken or cause
        with self._aborting:
            if self._closed.is_set():
                return
            self._closed.set()
            deadline = threading.Timer(ABORT_SECONDS, exit_hooks.fail, (cause, self._rank))
            with contextlib.suppress(RuntimeError):  # Python 3.12 starts no thread at exit
                deadline.start()
            _abort_together([each.group for each in self._groups.copy().values()])
            if fatal:
                exit_hooks.fail(cause, self._rank)
            engine.abort(cause)
            deadline.cancel()

    def drain(self) -> None:
        """Wait until all launched collectives have completed on the GPU."""
        if self._in_flight:
            self._in_flight[-1][1].block(self._engine.timeout)

    def close(self) -> None:
        """Destroy the communicators, after `drain` on all ranks; abort them after a failure."""
        if self._engine.broken is not None:
            self.abort(self._engine.broken)
            return
        self._closed.set()
        for collectives in self._groups.values():  # the watchdog ends a rank that hangs here
            self._engine.exclusively(collectives.group.shutdown, "destroying an NCCL communicator")
        self._groups.clear()
        del self._store  # its last user removes the file


def _abort_together(groups: list[Any]) -> None:
    """An abort waits for its group's kernels, which may be queued behind another's stuck one.

    ncclGroupStart would not help: it belongs to a thread, and torch aborts in one of its own.
    """

    def abort(group: Any) -> None:
        gpu_threads.bind()
        group.abort()

    threads = []
    for group in groups:
        thread = threading.Thread(target=abort, args=(group,), daemon=True)
        try:
            thread.start()
            threads.append(thread)
        except RuntimeError:  # Python 3.12 starts no thread at exit
            group.abort()
    for thread in threads:
        thread.join()
