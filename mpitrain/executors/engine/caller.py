"""From a verb to an operation: which algorithm, which plan; computed once, run many times.

A Caller belongs to one Communicator. It is given the chooser as a function, so that what decides
(`collectives.choose`, later a measured table) stays outside the executors.
"""

from functools import cache, partial
from numbers import Integral

import numpy

from mpitrain import config
from mpitrain.collectives import TABLE
from mpitrain.collectives.machine import DEFAULT
from mpitrain.errors import UsageError
from mpitrain.executors.devices import mapped, staging
from mpitrain.executors.devices.aware import Aware
from mpitrain.executors.devices.crossing import Crossing
from mpitrain.executors.devices.gates import gates_of
from mpitrain.executors.devices.launch_order import NcclOperation
from mpitrain.executors.engine import all_to_all
from mpitrain.executors.engine.call import Call
from mpitrain.executors.engine.compare import compare
from mpitrain.executors.engine.lane import Operation, Work
from mpitrain.executors.engine.out_of_place import RankBlocks
from mpitrain.executors.runners import library, node, stages
from mpitrain.executors.runners.dtypes import check_op
from mpitrain.executors.runners.node import Exchange
from mpitrain.executors.runners.plan import Plan, make_plan
from mpitrain.executors.runners.spans import Span, address_in, span_of
from mpitrain.utils import nccl_groups

KEPT = 1000  # calls with their plans: where lengths vary with the data there is no end of new ones
KEPT_BYTES = 64 << 20  # of those plans: that of a ring on 4096 ranks takes 8 MiB


class Caller:
    """Turns (collective, span, op, algorithm) into operations of the engine.

    choose: (collective, nbytes, slots) -> the name of an algorithm, or "library", or "node" for the
    slots, if this lane has them. reproducible: refuse the algorithms whose order of summation
    depends on more than the ranks. measured: what was measured here, see `collectives.measured`.
    """

    def __init__(self, engine, rank, size, nodes, choose, reproducible=False, measured=None):
        self.engine = engine
        self.rank = rank
        self.size = size
        self.nodes = nodes
        self.choose = choose
        self.reproducible = reproducible
        self.machine = measured.machine if measured else DEFAULT
        self.use_transports(measured)
        self._calls = {}
        self._nbytes = 0     # of their plans
        self._meetings = {}  # (lane, what): its Call
        self._like = {}      # by what `repeat` looks at: those of _calls that it may do
        if engine.again is not None:
            self.repeat = partial(engine.again.repeat, self._like, self.repeat)
            self.repeat_into = partial(engine.again.repeat_into, self._like)

    def use_transports(self, measured):
        """Send device tensors as `measured` says, or by host staging. Before the first of them."""
        self.aware = bool(measured) and measured.takes_pointers(self.nodes)
        self.mapped = bool(measured) and measured.mapped and len(set(self.nodes)) == 1
        # the native part, if streams wait for the host: not where the engine's thread, which serves
        # other Communicators too, uses the device
        self.gates = (getattr(self.engine.runner, "library", None) if measured and measured.gates
                      and not (measured.aware or measured.mapped) else None)

    def start(self, lane, collective, span, op, algorithm, *, root=0, bounds=None, value=None,
              what=None):
        """Submit the operation to `lane` and return its Work."""
        call = self.call_of(lane, collective, span, op, algorithm, root, bounds)
        self._remember(lane, call, collective, span, op, algorithm, root, bounds)
        return self.launch(lane, call, span, value, what)

    def run(self, lane, collective, span, op, algorithm, root=0, bounds=None):
        """Do the operation in `lane` and return when it has ended. Raises what a Work's wait does.

        It is `start` without a Work for the caller, so that the Operation can serve again: making
        one takes a tenth of a short call.
        """
        call = self.call_of(lane, collective, span, op, algorithm, root, bounds)
        self._remember(lane, call, collective, span, op, algorithm, root, bounds)
        self.run_call(lane, call, span)

    def repeat(self, lane, x, op, algorithm, asynchronous, what=None):
        """Do to `x` in place what `run` or `start` has done to one like it before; else None.

        op: the `repeat_key` of the collective.
        Return the Work, or True. Half of what a short call takes is to look at its operand: here no
        more is than may differ.
        """
        try:
            call, address_of, _ = self._like[lane, x.dtype, x.nbytes, op, algorithm]
            address = address_of(x)
        except (KeyError, AttributeError, TypeError, RuntimeError):
            return None  # `run` says what is wrong, if anything is
        if address is None:
            return None
        if asynchronous:
            return call.start(lane, address, x, Work(self.engine, lane, what or call.what, x, None,
                                                     call.what))
        call.run(lane, address, x)
        return True

    def repeat_into(self, lane, x, output, key, algorithm, asynchronous, copies):
        """Return None: only native/again.c repeats calls out of place, see `out_of_place`."""

    def remember_into(self, lane, call, span, key, algorithm):
        """Let `repeat_into` do `call` for inputs like that of `span`."""
        if call.again is not None and span.count and span.dtype.kind != "complex":
            self._like[lane, span.owner.dtype, span.owner.nbytes, key, algorithm] = (call.again,)

    def _remember(self, lane, call, collective, span, op, algorithm, root, bounds):
        if (call.plan and span.settle is None and lane.twin is None and bounds is None
                and span.count and span.dtype.kind != "complex"):
            x = span.owner
            op = repeat_key(collective, op, root)
            if self.engine.again is not None and type(x).__module__ == "torch":
                self.engine.again.know_tensors(type(x))
            self._like[lane, x.dtype, x.nbytes, op, algorithm] = (call, address_in(x),
                                                                        call.again)

    def meet(self, lane, what):
        """Return when every rank has come to `what`: a call of its own, of which one byte tells."""
        self.run_call(lane, *self.meeting(lane, what))

    def meeting(self, lane, what):
        """Return the Call that `meet` makes, and its span."""
        span = span_of(numpy.zeros(1, numpy.uint8), "meet")
        call = self._meetings.get((lane, what))
        if call is None:
            byte = self.call_of(lane, "all_reduce", span, "max", "auto")
            call = self._meetings[lane, what] = Call(what, byte.plan, byte.library)
            call.prepare(self.engine, lane)
        return call, span

    def run_call(self, lane, call, span):
        """Do `call` on `span`, and return when it has ended."""
        if call.plan is None or lane.twin is not None or span.settle is not None or self.size == 1:
            self.launch(lane, call, span, None, blocking=True).wait()
        else:
            call.run(lane, span.address, span.owner)

    def call_of(self, lane, collective, span, op, algorithm, root=0, bounds=None):
        """Return the Call for such a span, made at its first use. Raises UsageError."""
        key = (lane, collective, span.count, span.dtype.name, op, algorithm, root, bounds,
               span.device is not None, lane.mpi_only)
        try:
            call = self._calls.get(key)
        except TypeError:  # a list, say, has no hash
            raise UsageError(f"op={op!r}, algorithm={algorithm!r}, root={root!r}: op and "
                             "algorithm must be strings, and root an integer") from None
        return call or self.keep_call(
            key, lane, self._make(lane, collective, span, op, algorithm, root, bounds))

    def kept_call(self, key):
        """Return the Call that `keep_call` was given with `key`, or None."""
        return self._calls.get(key)

    def keep_call(self, key, lane, call):
        """Prepare `call` for `lane`, keep it for the next ones like it, and return it."""
        if len(self._calls) >= KEPT or self._nbytes > KEPT_BYTES:
            self.forget_calls()
        call.prepare(self.engine, lane)
        self._calls[key] = call
        self._nbytes += sum(map(_footprint, (call.plan, call.aware,
                                             *(plan for _, plan in call.mapped or ()))))
        return call

    def forget_calls(self):
        """Have every call planned again at its next use."""
        self._calls.clear()
        self._like.clear()
        self._nbytes = 0

    def launch(self, lane, call, span, value, what=None, blocking=False):
        """Submit `call` on `span` to `lane`; return its Work, ended already if `blocking`."""
        if call.plan and not blocking and lane.twin is None and self.size > 1:  # most calls
            return call.start(lane, span.address, span.owner, Work(
                self.engine, lane, what or call.what, value, span.settle, call.what))
        operation = self.operation(lane, call, span, value, what)
        work = operation.work
        if self.size == 1:
            work.ended = True
        else:
            self.submit(lane, operation, call, blocking)
        return work

    def _nccl_operation(self, work, call, stage, *operands):
        def all_reduce_max(flags):
            return self.call_of(work.lane, "all_reduce", flags, "max", "auto")

        launch = call.nccl._replace(digest=call.digest ^ call.nccl.digest)
        return NcclOperation(work, launch, all_reduce_max, stage, *operands)

    def operation(self, lane, call, span, value, what=None):
        """Return the Operation that does `call` on `span` in `lane`, not submitted yet."""
        work = Work(self.engine, lane, what or call.what, value, span.settle, call.what)
        if call.nccl is not None:
            work.crossing = self._nccl_operation(
                work, call, lambda: self._stage(work, call.staged(), span), span)
            return work.crossing
        if (call.aware or call.mapped) and self._gives_way(call):
            call = call.staged()
        if call.aware is not None:
            work.crossing = Aware(work, span.device, span.owner, call.aware)
            return work.crossing
        if call.mapped is not None:
            work.crossing = mapped.between_windows(work, span, call.mapped, self.rank, self.size)
            return work.crossing
        if call.parts is None:
            return call.operation(work, span, span.owner)
        return self._stage(work, call, span)

    def _gives_way(self, call):
        """Say whether the program has made an NCCL group since `init`: see `nccl_groups`."""
        if not nccl_groups.program_has_one():
            return False
        if nccl_groups.all_ranks_have_one(len(self.engine.lanes[0].ranks)):
            return True
        raise UsageError(f"{call.what}: an NCCL process group of some ranks could deadlock with "
                         "CUDA-aware MPI or CUDA IPC; make the group before mpitrain.init(), or "
                         "set MPITRAIN_TABLE=none")

    def _stage(self, work, call, span):
        """Return the Crossing that does the parts of `call` on `span`, in host memory."""
        work.crossing = Crossing(work, self._device(span), span.owner, span.owner,
                                 [segment for segment, _ in call.parts])

        def make(number, address, _, keep):
            segment, inner = call.parts[number]
            return inner.operation(work, Span(address, segment.count, span.dtype, keep), keep)
        return work.crossing.fill(make)

    def reduce_scatter_into(self, lane, source, target, op, blocking):
        """Submit NCCL's reduce-scatter of equal chunks that only reads `source`; return its Work.

        Return None without NCCL. Other ranks may do the same call in place.
        """
        call = self.call_of(lane, "reduce_scatter", source, op, "auto")
        if call.nccl is None:
            return None
        work = Work(self.engine, lane, call.what)
        stage = partial(self._stage_into, work, call, source.owner, target)
        work.crossing = self._nccl_operation(work, call, stage, source, target)
        self.submit(lane, work.crossing, call, blocking)
        return work

    def _stage_into(self, work, call, source, target):
        """Return the Crossing of `reduce_scatter_into`. Host staging needs a copy to work on."""
        copy = source.clone()

        def settle():
            target.device.retain(copy)
            target.owner.copy_(copy.view(self.size, -1)[self.rank])
        work.settle = settle
        return self._stage(work, call.staged(), span_of(copy, "reduce_scatter"))

    def all_to_all(self, lane, x, out, blocking, what=None):
        """Submit an all-to-all of equal blocks from `x` into `out`; return its Work, or True."""
        if not what and (done := all_to_all.repeat(self, lane, x, out, blocking, counted=True)):
            return done
        source, target = span_of(x, "all_to_all", writable=False), span_of(out, "all_to_all")
        if source.device is None:
            sent, received = (RankBlocks.of_span(span, self.size) for span in (source, target))
            return all_to_all.start(self, lane, sent, received, out, blocking, what, equal=True,
                                    counted=True)
        call = Call(f"all_to_all {source.dtype.name} x {source.count}{_place(source)}")
        work = Work(self.engine, lane, what or call.what, out, call=call.what)
        if self.size == 1:
            out[...] = x
            work.ended = True
            return work
        stage = partial(self._stage_all_to_all, work, source, target)
        if self.engine.nccl and self.suits_nccl(lane, source):
            call.nccl = self.engine.nccl.call("all_to_all")
            work.crossing = self._nccl_operation(work, call, stage, source, target)
        else:
            stage()
        self.submit(lane, work.crossing, call, blocking)
        return work

    def _stage_all_to_all(self, work, source, target):
        segments = staging.segments("all_to_all", source.count, source.dtype.itemsize, self.rank,
                                    self.size, nbytes=staging.SEGMENT)
        work.crossing = Crossing(work, self._device(source), source.owner, target.owner, segments)

        def make(number, here, there, keep):
            count = segments[number].count
            return all_to_all.equal_blocks(self, work, Span(here, count, source.dtype, keep),
                                           Span(there, count, source.dtype, keep))
        return work.crossing.fill(make)

    def enqueue(self, lane, function, spans, what):
        """Submit `function`, which calls NCCL, as one collective on `spans`; return its Work."""
        call = Call(f"compressed exchange {spans[0].dtype.name} x {spans[0].count}",
                    nccl=self.engine.nccl.call("exchange", function=function))
        work = Work(self.engine, lane, what, call=call.what)
        work.crossing = self._nccl_operation(work, call, None, *spans)
        self.submit(lane, work.crossing, call, blocking=False)
        return work

    def duplicate(self, lane, what):
        """Return a duplicate of the communicator of `lane`, for `what`. Collective, blocking."""
        made = []

        def begin():
            comm, call = library.duplicate(lane.comm)
            made.append(comm)
            return call

        work = Work(self.engine, lane, f"a communicator for the {what} lane")
        self.engine.run(lane, Operation(work, call=begin))
        work.wait()
        return made[0]

    def submit(self, lane, operation, call, blocking):
        """Submit the `operation` that does `call`; if `blocking`, return when it has ended."""
        lane.books.compare(call.digest)
        if lane.twin is not None:
            check = compare(self, lane, call)
            if blocking:
                check()
            else:
                operation.work.check = check
        if blocking and not (operation.work.crossing and self.gates):
            self.engine.run(lane, operation)
        else:
            self.engine.submit(lane, operation)

    def suits_nccl(self, lane, span, algorithm="auto"):
        """Say whether NCCL, if it is in use, may send `span`. The same on all ranks."""
        return (span.device is not None and span.count > 0 and algorithm == "auto"
                and self.size > 1 and not (lane.mpi_only or self.reproducible))

    def _device(self, span):
        """Return who copies between the device of `span` and host memory."""
        if self.gates and not nccl_groups.program_has_one():  # other ranks see no difference
            return gates_of(span.device, self.gates)
        return span.device

    def plan(self, collective, span, op, name, root=0, bounds=None):
        """Return the Plan of one row of the collective's table. Raises UsageError."""
        try:
            return make_plan(TABLE[collective][name], self.rank, self.size, span.count, span.dtype,
                             op, bounds, self.nodes, root, self.engine.piece)
        except ValueError as error:  # the collectives import nothing of ours, nor UsageError
            raise UsageError(str(error)) from error

    def _make(self, lane, collective, span, op, algorithm, root, bounds):
        aware = self.aware and span.device is not None and algorithm != "library"
        slots = lane.slots is not None and not aware
        if op is not None:
            check_op(op, span.dtype)
        if not (isinstance(root, Integral) and 0 <= root < self.size):
            raise UsageError(f"root={root!r}: give a rank from 0 to {self.size - 1}")
        name = self._algorithm(collective, span.count * span.dtype.itemsize, algorithm, slots)
        what = " ".join(w for w in (collective, op, span.dtype.name, "x", str(span.count)) if w)
        what += _place(span)
        if self.size == 1:
            return Call(what)
        staged = cache(partial(self._crossing_call, what, lane, collective,
                               Span(0, span.count, span.dtype, None), op, algorithm, root, bounds))
        nccl, suits_nccl = self.engine.nccl, self.suits_nccl(lane, span, algorithm)
        if nccl and suits_nccl and (op is None or span.dtype.name in nccl.dtypes):
            arguments = {"op": op, "root": int(root), "bounds": bounds}
            given = {key: value for key, value in arguments.items() if value}
            return Call(what, nccl=nccl.call(collective, **given), staged=staged)
        if span.device is not None and span.count and self._maps(collective, algorithm):
            return Call(what, staged=staged, mapped=[
                (segment, self.plan(collective, Span(0, segment.count, span.dtype, None), op,
                                     "direct", root, segment.bounds))
                for segment in self._segments(collective, span, root, bounds, whole=True)])
        if aware and name != "library":
            return Call(what, aware=self.plan(collective, span, op, name, root, bounds),
                        staged=staged)
        if span.device is not None:
            return staged()
        plan = self._through_slots(collective, span, op, name, root, bounds) if slots else None
        if plan is not None:
            return Call(what, plan)
        if name == "library":
            return Call(what, library=lambda comm, span: library.start(
                collective, comm, span, op=op, root=root, bounds=bounds))
        return Call(what, self.plan(collective, span, op, name, root, bounds))

    def _crossing_call(self, what, lane, collective, span, op, algorithm, root, bounds):
        """Return the Call that does it to a device's memory, in segments through host memory."""
        return Call(what, parts=[
            (segment, self.call_of(lane, collective, Span(0, segment.count, span.dtype, None), op,
                                   algorithm, root, segment.bounds))
            for segment in self._segments(collective, span, root, bounds)])

    def _segments(self, collective, span, root, bounds, whole=False):
        itemsize = span.dtype.itemsize
        return staging.segments(collective, span.count, itemsize, self.rank, self.size, root,
                                bounds, span.count * itemsize if whole else staging.SEGMENT)

    def _maps(self, collective, algorithm):
        """Say whether the ranks read each other's device memory for this collective."""
        row = TABLE[collective].get("direct")
        return (self.mapped and row is not None and algorithm in ("auto", "direct")
                and (row.reproducible or not self.reproducible))

    def _through_slots(self, collective, span, op, name, root, bounds):
        """Return what exchanges through the lane's slots, or None where messages do it."""
        if len(set(self.nodes)) == 1:
            if name not in ("node", "direct") or collective not in node.COLLECTIVES:
                return None
            return Exchange(collective, self.rank, self.size, span.count, span.dtype, op, bounds,
                            root, self.reproducible)
        if name != "hierarchical":
            return None
        return stages.make(collective, self.rank, self.nodes, span.count, span.dtype, op, bounds,
                           self.machine, self.engine.piece)

    def _algorithm(self, collective, nbytes, algorithm, slots):
        """Return the name of the row that does it: the caller's, or the chooser's."""
        table = TABLE[collective]
        config.check_choice("algorithm", algorithm, ("auto", "library", *table))
        if algorithm == "auto":
            return self.choose(collective, nbytes, slots and collective in node.COLLECTIVES)
        row = table.get(algorithm)
        if self.reproducible and not (row and row.reproducible):
            good = ", ".join(name for name, row in table.items() if row.reproducible)
            raise UsageError(f"algorithm={algorithm!r} has no fixed order of summation; with "
                             f"reproducible=True choose auto or one of {good}")
        reason = row.refuses(self.size, self.nodes) if row else None
        if reason:
            raise UsageError(f"algorithm={algorithm!r}: {reason}")
        return algorithm


def repeat_key(collective, op, root):
    """Return what stands for a collective with the default bounds in `Caller.repeat`."""
    return op if collective == "all_reduce" else (collective, op, root)


def _footprint(plan):
    """Return about how many bytes a Plan, a Staged or an Exchange takes; 0 for None."""
    if isinstance(plan, stages.Staged):
        return sum(map(_footprint, {stage.plan for stage in plan.stages}))
    if isinstance(plan, Plan):
        return 40 * len(plan.bounds) + 250 * sum(len(part) for one in plan.rounds for part in one)
    return 0 if plan is None else 1000 + 24 * plan.size


def _place(span):
    """Name the device in a call: a rank that passes host memory makes another call."""
    return "" if span.device is None else " on a device"
