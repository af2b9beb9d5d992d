"""Communicator: who takes part, and the verbs. How bytes move is decided below, in `executors`.

    comm = mpitrain.init()
    comm.all_reduce(gradient, op="mean")
"""

import contextlib
import math
import sys
from itertools import accumulate

import numpy

from mpitrain import config
from mpitrain.collectives import TABLE
from mpitrain.collectives.placement import number_in_order
from mpitrain.collectives.step import chunk_bounds
from mpitrain.comm import device_backend, objects
from mpitrain.comm.algorithm_selector import AlgorithmSelector
from mpitrain.comm.autograd_dispatch import autograd_for, check_bound
from mpitrain.comm.lanes import Bound, GroupLane, Spare
from mpitrain.errors import UsageError
from mpitrain.executors.devices import device
from mpitrain.executors.engine.caller import Caller, repeat_key
from mpitrain.executors.engine.control import Control
from mpitrain.executors.engine.lane import Lane, Work
from mpitrain.executors.engine.out_of_place import with_chunks
from mpitrain.executors.runners import node, regions
from mpitrain.executors.runners.spans import check_one, copy_of, empty_like, span_of
from mpitrain.executors.runners.storage import retained
from mpitrain.runtime import granted_gpus, handled


class Communicator:
    """A group of ranks and its collectives, as returned by `mpitrain.init`.

    All ranks must call each collective, in the same order, with the same dtype and element count.
    `x` is a tensor or NumPy array. `op` is "sum", "mean" (floats only), "max", "min" or "prod".
    `algorithm` is "auto", "library" (MPI's own) or a name from `mpitrain draw`. `async_op=True`
    returns a `Work`; do not touch the operands before its `wait()`. A failure raises `Timeout` or
    `PeerFailed`, and later calls raise `Broken`.

    Collectives are differentiable, except for `broadcast`, `reduce` and "prod". Their backward is
    collective, so all ranks or none must use the result in their loss. Over MPI, 16-bit floats
    are summed in float32 and rounded once per round. Their mean is scaled first, to avoid overflow.

    Attributes:
        rank (int): This rank's index among `size` ranks.
        local_rank (int): Its index among the `local_size` ranks of its node.
        node (int): Its node's index among `node_count` nodes; `nodes` has that of every rank.
        timeout (float): Seconds until a wait fails.
    """

    single_queue = False  # see `utils.protocols.Comm`
    can_split = True

    def __init__(self, mpi_comm, engine, nodes, *, timeout, reproducible=False, debug=False,
                 run_dir="", name="world", ranks=None, measured=None, seat=None, placement=None):
        self.mpi = mpi_comm
        self.rank = mpi_comm.Get_rank()
        self.size = mpi_comm.Get_size()
        self.nodes = nodes
        self.node = nodes[self.rank]
        self.node_count = len(set(nodes))
        self.local_size = nodes.count(self.node)
        self.local_rank = nodes[:self.rank].count(self.node)
        self.timeout = timeout
        self.reproducible = reproducible
        self.debug = debug
        self.engine = engine
        self.name = name
        placement = placement or nodes  # the nodes numbered by switch, for the algorithms only
        self._choose = AlgorithmSelector(placement, reproducible, measured)
        self.measured = measured  # what `mpitrain tune` found here, a Measured, or None
        self.job_ranks = tuple(range(self.size)) if ranks is None else ranks  # in the job
        self._seat = self.local_rank if seat is None else seat  # on the node, in the job
        self._splits, self._lanes = 0, []
        self._spare = Spare(self._lanes)
        self.caller = Caller(engine, self.rank, self.size, placement, self._choose, reproducible,
                              measured)
        self.setup_lane = Lane(engine, mpi_comm, f"{name} set-up", ranks=self.job_ranks)
        engine.lanes.append(self.setup_lane)
        self.default_lane = None
        self._new_lane("verbs")
        self.control = Control(GroupLane(self, self._new_lane("control")), self._lanes, run_dir,
                               (self.rank, self.size))
        if "torch" in sys.modules:
            _never_compile_collectives()

    def __repr__(self):
        return (f"Communicator({self.name}: rank {self.rank} of {self.size}, "
                f"node {self.node} of {self.node_count})")

    @property
    def device(self):
        """This rank's GPU, or else the CPU. Reading it selects the GPU as torch's current one."""
        if (taken := device.take(self._seat)).type == "cpu":
            granted_gpus.check(taken)
        return taken

    @property
    def thread_safe(self):
        """Whether another thread may use channels of its own."""
        return self.engine.seat.background

    @property
    def device_backend(self):
        """The library that carries GPU tensors: "mpi" or "nccl"."""
        return "nccl" if self.engine.nccl and not self.engine.nccl.find_obstacle() else "mpi"

    def use_table(self, measured):
        """Take the GPU transports of `measured`, before any GPU tensor is sent."""
        self.measured = measured
        self.caller.use_transports(measured)

    def uses_nccl(self, devices):
        """See `utils.protocols.Comm`."""
        return device_backend.uses_nccl(self, devices)

    def empty(self, shape, dtype=None):
        """Return an uninitialized CPU tensor that the other ranks of the node can map. Local.

        If all of them pass such a tensor, or a contiguous view of one, `all_reduce`,
        `reduce_scatter`, `broadcast` and a bound "all_gather" skip the copies through shared memory
        with the default algorithm. Allocate it once, because its first use is slow. It cannot be
        resized. Where mapping is impossible, or below 64 KiB, it is an ordinary tensor.

        Args:
            shape: An integer or a sequence of integers.
            dtype: A torch dtype. Default: torch's default dtype.
        """
        import torch

        try:
            like = torch.empty(shape, dtype=dtype, device="meta")
        except (TypeError, RuntimeError) as error:
            raise UsageError(f"empty(shape={shape!r}, dtype={dtype!r}): give a tuple of "
                             "non-negative integers and a torch dtype") from error
        flat = regions.zeros(like.numel(), like.dtype)
        if flat is None:
            return torch.empty_like(like, device="cpu")
        return retained(flat).view(like.shape).detach()

    # -- verbs ---------------------------------------------------------------------------------

    def all_reduce(self, x, op="sum", algorithm="auto", async_op=False):
        """Reduce `x` in place and return it. All ranks get the same bits.

        A list is reduced in one fused call. Lists, strided tensors and host staging cost two
        extra copies. `x` must be on a device on all ranks or on none.
        """
        if done := self.caller.repeat(self.default_lane, x, op, algorithm, async_op):
            return done if async_op else x
        if getattr(x, "requires_grad", type(x) in (list, tuple)) and (passing := autograd_for(x)):
            return passing.all_reduce(self, x, op, algorithm, async_op)
        return self._verb("all_reduce", span_of(x, "all_reduce"), op, algorithm, async_op, x)

    def reduce_scatter(self, x, op="sum", algorithm="auto", async_op=False):
        """Reduce a contiguous 1-D `x` and return this rank's chunk, as a view of `x`.

        The first `len(x) % size` chunks have one extra element. The rest of `x` becomes undefined.
        """
        key = repeat_key("reduce_scatter", op, 0)
        if getattr(x, "ndim", 0) == 1 and (
                done := self.caller.repeat(self.default_lane, x, key, algorithm, async_op)):
            lo, hi = chunk_bounds(x.shape[0], self.size)[self.rank:self.rank + 2]
            if not async_op:
                return x[lo:hi]
            done.value = x[lo:hi]
            return done
        span = span_of(x, "reduce_scatter")
        shape = getattr(x, "shape", None)
        if span.settle is not None or len(shape) != 1:
            what = "a list" if shape is None else f"one of shape {tuple(shape)}"
            raise UsageError(f"reduce_scatter takes a flat contiguous tensor, not {what}; "
                             "pass x.reshape(-1)")
        if getattr(x, "requires_grad", False) and (passing := autograd_for(x)):
            return passing.reduce_scatter(self, x, op, algorithm, async_op)
        bounds = chunk_bounds(span.count, self.size)
        chunk = x[bounds[self.rank]:bounds[self.rank + 1]]
        return self._verb("reduce_scatter", span, op, algorithm, async_op, chunk)

    def all_gather(self, x, algorithm="auto", async_op=False):
        """Return a new tensor of shape `(size, *x.shape)` with every rank's `x`."""
        check_one(x, "all_gather")
        if getattr(x, "requires_grad", False) and (passing := autograd_for(x, in_place=False)):
            return passing.all_gather(self, x, algorithm, async_op)
        out = empty_like(x, (self.size, *x.shape))
        return self._gather(x, out, self.rank, algorithm, async_op)

    def all_gather_v(self, x, algorithm="auto", async_op=False):
        """Concatenate every rank's `x` along the first dimension, whose length may differ.

        The lengths are exchanged first, which costs a short all-gather.
        """
        check_one(x, "all_gather_v")
        if not x.shape:
            raise UsageError("all_gather_v joins along the first dimension and x has none; "
                             "use all_gather")
        if getattr(x, "requires_grad", False) and (passing := autograd_for(x, in_place=False)):
            return passing.all_gather_v(self, x, algorithm, async_op)
        rows, *rest = x.shape
        all_rows = numpy.empty(self.size, numpy.int64)
        self._gather(numpy.array([rows], numpy.int64), all_rows, slice(self.rank, self.rank + 1),
                     "auto", False)
        ends = [0, *accumulate(all_rows.tolist())]
        out = empty_like(x, (ends[-1], *rest))
        width = math.prod(rest)
        return self._gather(x, out, slice(*ends[self.rank:self.rank + 2]), algorithm, async_op,
                            tuple(end * width for end in ends))

    def _gather(self, x, out, place, algorithm, async_op, bounds=None):
        """All-gather into `out`, in which `x` belongs at the index `place`."""
        if done := with_chunks(self.caller, self.default_lane, "all_gather", x, out, None,
                               algorithm, bounds, not async_op, copies=bool(async_op)):
            return done if async_op else out
        out[place] = x
        key = repeat_key("all_gather", None, 0)
        if not bounds and (
                done := self.caller.repeat(self.default_lane, out, key, algorithm, async_op)):
            return done if async_op else out
        return self._verb("all_gather", span_of(out, "all_gather"), None, algorithm, async_op, out,
                          bounds=bounds)

    def all_to_all(self, x, async_op=False):
        """Send block r of `x` to rank r, and return the received blocks as a new tensor.

        The blocks divide the first dimension, which must be a multiple of `size`.
        """
        check_one(x, "all_to_all")
        shape = x.shape
        if not shape or shape[0] % self.size:
            raise UsageError(f"all_to_all: the first dimension of shape {tuple(shape)} is not "
                             f"divisible by the {self.size} ranks; pad it")
        if getattr(x, "requires_grad", False) and (passing := autograd_for(x, in_place=False)):
            return passing.all_to_all(self, x, async_op)
        out = empty_like(x, shape)
        work = self.caller.all_to_all(self.default_lane, x, out, not async_op)
        if async_op:
            return work
        return out if work is True else work.result()

    def broadcast(self, x, root=0, algorithm="auto", async_op=False):
        """Overwrite `x` in place with that of rank `root`, and return it."""
        key = repeat_key("broadcast", None, root)
        if done := self.caller.repeat(self.default_lane, x, key, algorithm, async_op):
            return done if async_op else x
        if getattr(x, "requires_grad", type(x) in (list, tuple)) and (passing := autograd_for(x)):
            return passing.non_differentiable(self, "broadcast", x, root, algorithm, async_op)
        span = span_of(x, "broadcast", writable=self.rank != root)
        return self._verb("broadcast", span, None, algorithm, async_op, x, root=root)

    def reduce(self, x, root=0, op="sum", algorithm="auto", async_op=False):
        """Reduce `x` in place on rank `root`. Other ranks keep their values."""
        if getattr(x, "requires_grad", type(x) in (list, tuple)) and (passing := autograd_for(x)):
            return passing.non_differentiable(self, "reduce", x, root, op, algorithm, async_op)
        span = span_of(x if self.rank == root else copy_of(x), "reduce")
        if self.rank != root:
            span.settle = None
        return self._verb("reduce", span, op, algorithm, async_op, x, root=root)

    def bind(self, collective, x, op="sum", algorithm="auto", root=0):
        """Prepare a collective on `x` for repeated low-latency calls, and return a `Bound`. Local.

        Args:
            collective: "all_reduce", "reduce_scatter", "all_gather", "broadcast" or "reduce".
            x: Contiguous, on the host and not part of a loss; its storage may move later. For
                "all_gather", it holds all ranks' chunks, laid out as in `reduce_scatter`.
            root: The root of "broadcast" and "reduce".
        """
        config.check_choice("collective", collective, tuple(TABLE))
        # a reduce leaves partial sums where it works: elsewhere than at the root, in a copy
        source = x if collective == "reduce" and self.rank != root else None
        span = span_of(x if source is None else copy_of(x), collective)
        check_bound(collective, x, span)
        op = op if "reduce" in collective else None
        call = self.caller.call_of(self.default_lane, collective, span, op, algorithm, root)
        return Bound(self.caller, self.default_lane, call, span, x, source)

    @handled.noting
    def barrier(self):
        """Block until every rank has called it."""
        self.caller.meet(self.default_lane, "barrier()")

    @handled.noting
    def broadcast_object(self, o, root=0):
        """Return the object `o` of rank `root`. Uses pickle: trusted data only, at most 1 GiB."""
        return o if self.size == 1 else objects.broadcast_object(self.rank, self.broadcast, o, root)

    @handled.noting
    def all_gather_object(self, o):
        """Return a list of every rank's `o`. Uses pickle: trusted data only, at most 1 GiB each."""
        return [o] if self.size == 1 else objects.all_gather_object(self, o)

    @contextlib.contextmanager
    def announce(self, what):
        """Suspend the other ranks' timeouts during slow work, for up to an hour. Local.

        Use it as `with comm.announce("loading data"):`, where `what` labels the work. It has no
        effect while this rank itself waits. The first step, compilation and checkpoints are
        announced automatically.
        """
        watch = self.engine.witness
        if watch is None:
            yield
            return
        busy = watch.announce(what)
        try:
            yield
        finally:
            watch.retract(busy)

    def note_step(self, step, saved=False):
        """Note for the status page that `step` steps are done; saved: in all, by a checkpoint."""
        if self.engine.witness is not None:
            self.engine.witness.note_step(step, saved)

    # -- groups and lanes ------------------------------------------------------------------------

    def split(self, color, key=0):
        """Return a Communicator of the ranks that pass the same `color`. Collective.

        The new ranks are ordered by the integer `key`, then by rank. `color=None` returns None.
        """
        if color is not None and not (isinstance(color, int) and 0 <= color < 2**31):
            raise UsageError(f"color={color!r}: give an integer from 0 to 2**31 - 1, or None for "
                             "no group")
        if not (isinstance(key, int) and abs(key) < 2**31):
            raise UsageError(f"key={key!r}: give an integer, of at most 2**31 - 1")
        colors = self.all_gather_object((color, key))  # with a deadline: after it, all have arrived
        from mpi4py import MPI

        self._splits += 1
        group = self.engine.exclusively(
            lambda: self.mpi.Split(MPI.UNDEFINED if color is None else color, key),
            f"{self.name} split")
        if color is None:
            return None
        members = sorted((k, rank) for rank, (c, k) in enumerate(colors) if c == color)
        return self.subgroup(group, [rank for _, rank in members],
                             f"{self.name}/{self._splits}.{color}")

    def subgroup(self, mpi_comm, members, name):
        """Return the Communicator of a new MPI communicator of these ranks. Collective there."""
        self.engine.owned.append(mpi_comm)
        return Communicator(mpi_comm, self.engine,
                            number_in_order([self.nodes[rank] for rank in members]),
                            timeout=self.timeout, reproducible=self.reproducible,
                            debug=self.debug, name=name,
                            ranks=tuple(self.job_ranks[rank] for rank in members),
                            measured=self.measured, seat=self._seat,
                            placement=tuple(self.caller.nodes[rank] for rank in members))

    def lane(self, name, bulk=False):
        """Return a GroupLane, with an order of its own: a new one, or one retired. Collective.

        bulk: give it the largest shared slots, for long messages that must be fast while the ranks
        compute. The ranks meet once per slot, which then often needs a thread to be woken.
        """
        lane = self._spare.take(name, self.all_gather_object) or self._new_lane(name, 2, bulk)
        return GroupLane(self, lane, name)

    def retire(self, lane, finish):
        """Call `finish`, then let a GroupLane serve again. Local; on every rank, some day.

        For finalizers: see `Seat.outside`.
        """
        def end():
            finish()
            self._spare.put(lane)
        self.engine.seat.outside(end)

    def _new_lane(self, name, window=1, bulk=False):
        same = sum(lane.name.startswith(f"{self.name} {name}") for lane in self._lanes)
        name = f"{self.name} {name}" + (f" {same + 1}" if same else "")
        lane = Lane(self.engine, self.duplicate(name), name, window, self.job_ranks)
        self._lanes.append(lane)
        self.engine.lanes.append(lane)
        if self.debug and self.size > 1:
            lane.twin = Lane(self.engine, self.duplicate(f"{name} debug"), f"{name} debug", 1,
                             self.job_ranks)
            self.engine.lanes.append(lane.twin)
        self.default_lane = self.default_lane or lane
        self._open_slots(lane, node.BUDGET if bulk else self.engine.chunk)
        return lane

    def _open_slots(self, lane, chunk):
        """Give `lane` shared slots, if ranks share a node and can. Collective."""
        if self.engine.slots is not None and self.node_count < self.size:
            lane.slots = node.open_sets(self.engine.slots, self.all_gather_object, self.rank,
                                        self.nodes, lane.window, chunk)
            if lane is self.default_lane:  # the calls that opened them were planned as messages
                self.caller.forget_calls()

    def duplicate(self, name):
        """Return an MPI communicator for the lane `name`. Collective."""
        if self.size == 1:
            return self.mpi
        comm = self.caller.duplicate(self.setup_lane, name)
        self.engine.owned.append(comm)
        return comm

    def chosen(self, collective, nbytes):
        """Return what "auto" is for so many bytes; "node": the node's shared slots. Local."""
        slots = self.default_lane is not None and self.default_lane.slots is not None
        return self._choose(collective, nbytes, slots and collective in node.COLLECTIVES)

    def _verb(self, collective, span, op, algorithm, async_op, value, root=0, bounds=None):
        if async_op:
            return self.caller.start(self.default_lane, collective, span, op, algorithm, root=root,
                                      bounds=bounds, value=value)
        self.caller.run(self.default_lane, collective, span, op, algorithm, root, bounds)
        return value


def _never_compile_collectives():
    """Let compiled functions call collectives. No decorator can, as torch is optional here."""
    from mpitrain.utils.torch_compat import never_compile

    names = ("all_reduce reduce_scatter all_gather all_gather_v all_to_all broadcast reduce "
             "barrier broadcast_object all_gather_object")
    for name in names.split():
        never_compile(getattr(Communicator, name))
    for method in Bound.__call__, Bound.start, Work.wait, Work.done:
        never_compile(method)
