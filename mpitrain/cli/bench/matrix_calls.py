"""The calls that `mpitrain bench matrix` times: one collective, in the terms of each interface.

mpi4py and torch.distributed get outputs that were allocated beforehand. `comm` and the Horovod API
allocate theirs in each call. With unequal blocks, `comm` makes two of the calls on a channel, as
the optimizer does.
"""

from collections.abc import Callable
from functools import cache, partial
from itertools import accumulate
from typing import Any

import numpy
import torch
import torch.distributed as dist
from mpi4py import MPI
from torch import Tensor

import mpitrain.horovod as hvd
from mpitrain.cli.bench import pattern, peers
from mpitrain.cli.bench.contenders import Contender

# For each way: the call, and the tensor with the result, or None if the call returns it.
Calls = dict[str, tuple[Callable[[], Any], Tensor | None]]


class Cell:
    """A collective on float32 blocks of `nbytes`. It is the `Task` of its contenders."""

    dtype = "float32"
    rewrite = False

    def __init__(self, comm: Any, collective: str, nbytes: int, equal: bool, is_async: bool):
        self.comm, self.collective = comm, collective
        self._equal, self._is_async = equal, is_async
        self._count = count = max(1, nbytes // 4)
        self.nbytes = 4 * count
        self._counts = [count if equal else 2 * count] + [count] * (comm.size - 1)
        self._bounds = (0, *accumulate(self._counts))
        self._own = self._counts[comm.rank]
        takes_all_blocks = collective in ("reduce_scatter", "all_to_all")
        self.x = torch.zeros(self._bounds[-1] if takes_all_blocks else self._own)

    def finish(self) -> None:
        """Do nothing: there is no device to wait for."""

    def expected(self) -> Callable[[int, int], Any]:
        """Return the function that gives elements lo to hi - 1 of this rank's result."""
        size = self.comm.size
        lo, hi = self._bounds[self.comm.rank : self.comm.rank + 2]
        ranks = range(size)
        if self.collective == "all_gather":
            parts = [pattern.values(rank, size, 0, self._counts[rank]) for rank in ranks]
        elif self.collective == "all_to_all":
            parts = [pattern.values(rank, size, lo, hi) for rank in ranks]
        elif self.collective == "broadcast":
            parts = [pattern.values(0, size, 0, self._count)]
        else:
            parts = [
                pattern.total(size, lo if self.collective == "reduce_scatter" else 0)(0, hi - lo)
            ]
        whole = numpy.concatenate(parts)
        return lambda first, last: whole[first:last]

    def contenders(self) -> list[Contender]:
        calls: Calls = getattr(self, f"_{self.collective}")()
        return [
            Contender(self, name, call, partial(_result, output))
            for name, (call, output) in calls.items()
        ]

    def _all_reduce(self) -> Calls:
        x = self.x
        return {
            "mpi": (self._mpi("allreduce", MPI.IN_PLACE, x.numpy()), x),
            **self._torch(x, dist.all_reduce, x),
            "comm": (self._comm(self.comm.all_reduce, x), x),
            "horovod": (self._horovod(hvd.allreduce_, hvd.allreduce_async_, x, op=hvd.Sum), x),
        }

    def _broadcast(self) -> Calls:
        x = self.x
        return {
            "mpi": (self._mpi("bcast", x.numpy()), x),
            **self._torch(x, dist.broadcast, x, 0),
            "comm": (self._comm(self.comm.broadcast, x), x),
            "horovod": (self._horovod(hvd.broadcast_, hvd.broadcast_async_, x, 0), x),
        }

    def _all_gather(self) -> Calls:
        x, output = self.x, torch.zeros(self._bounds[-1])
        horovod = self._horovod(hvd.allgather, hvd.allgather_async, x), None
        if self._equal:
            return {
                "mpi": (self._mpi("allgather", x.numpy(), output.numpy()), output),
                **self._torch(output, dist.all_gather_single, output, x),
                "comm": (self._comm(self.comm.all_gather, x), None),
                "horovod": horovod,
            }
        chunks = list(output.split(self._counts))
        return {  # gloo refuses unequal blocks
            "mpi": (self._mpi("allgatherv", x.numpy(), [output.numpy(), self._counts]), output),
            "backend": self._torch(output, dist.all_gather, chunks, x)["backend"],
            "comm": (self._comm(self.comm.all_gather_v, x), None),
            "horovod": horovod,
        }

    def _reduce_scatter(self) -> Calls:
        x, output, rank = self.x, torch.zeros(self._own), self.comm.rank
        rows = x.view(-1, self._count)  # Horovod gives an extra row to rank 0
        horovod = self._horovod(hvd.reducescatter, hvd.reducescatter_async, rows, op=hvd.Sum), None
        if self._equal:
            return {
                "mpi": (self._mpi("reduce_scatter_block", x.numpy(), output.numpy()), output),
                **self._torch(output, dist.reduce_scatter_single, output, x),
                "comm": (self._comm(self.comm.reduce_scatter, x), None),
                "horovod": horovod,
            }
        chunks, channel = x.split(self._counts), _channel(self.comm)
        return {
            "mpi": (self._mpi("reduce_scatter", x.numpy(), output.numpy(), self._counts), output),
            **self._torch(output, dist.reduce_scatter, output, list(chunks)),
            "comm": (
                lambda: channel.reduce_scatter(x, "sum", bounds=self._bounds).wait(),
                chunks[rank],
            ),
            "horovod": horovod,
        }

    def _all_to_all(self) -> Calls:
        x, output = self.x, torch.zeros(self._own * self.comm.size)
        if self._equal:
            return {
                "mpi": (self._mpi("alltoall", x.numpy(), output.numpy()), output),
                **self._torch(output, dist.all_to_all_single, output, x),
                "comm": (self._comm(self.comm.all_to_all, x), None),
                "horovod": (self._horovod(hvd.alltoall, hvd.alltoall_async, x), None),
            }
        sent, received = self._counts, [self._own] * self.comm.size
        start = partial(_channel(self.comm).all_to_all_v, x, *map(numpy.array, (sent, received)))
        with_counts = self._horovod(hvd.alltoall, hvd.alltoall_async, x, sent)
        return {
            "mpi": (self._mpi("alltoallv", [x.numpy(), sent], [output.numpy(), received]), output),
            **self._torch(output, dist.all_to_all_single, output, x, received, sent),
            "comm": (lambda: start().result(), None),
            "horovod": (lambda: with_counts()[0], None),
        }

    def _mpi(self, name: str, *args: Any) -> Callable[[], Any]:
        # mpi4py frees the counts of these when the call returns, and MPI may read them later.
        if not self._is_async or name in ("allgatherv", "reduce_scatter"):
            return partial(getattr(self.comm.mpi, name.capitalize()), *args)
        start = getattr(self.comm.mpi, f"I{name}")
        return lambda: start(*args).Wait()

    def _torch(self, output: Tensor, function: Callable[..., Any], *args: Any) -> Calls:
        def call_in(group: Any) -> Callable[[], Any]:
            if self._is_async:
                return lambda: function(*args, group=group, async_op=True).wait()
            return partial(function, *args, group=group)

        backend = peers.own_group(self.comm)  # beside the default group, which is gloo's
        return {"gloo": (call_in(None), output), "backend": (call_in(backend), output)}

    def _comm(self, method: Callable[..., Any], x: Tensor) -> Callable[[], Any]:
        return (lambda: method(x, async_op=True).result()) if self._is_async else partial(method, x)

    def _horovod(self, blocking: Any, start: Any, *args: Any, **options: Any) -> Callable[[], Any]:
        if self._is_async:
            return lambda: hvd.synchronize(start(*args, **options))
        return partial(blocking, *args, **options)


def _result(output: Tensor | None, returned: Any) -> Tensor:
    """Return a flat copy of the result, and clear an output that the next contender also uses."""
    if output is None:
        return returned.reshape(-1)
    result = output.clone()
    output.zero_()
    return result


@cache
def _channel(comm: Any) -> Any:
    return comm.lane("matrix")
