"""What a Communicator hands out beside verbs: lanes of their own order, and bound collectives."""

from mpitrain.errors import UsageError
from mpitrain.executors.engine import all_to_all, fast_path
from mpitrain.executors.engine.call import start_swap
from mpitrain.executors.engine.out_of_place import RankBlocks
from mpitrain.executors.runners.prepared import BRIEFLY
from mpitrain.executors.runners.spans import empty_like, is_tensor, span_of


class Bound:
    """A collective prepared for one operand, as returned by `Communicator.bind`."""

    __slots__ = ("_address", "_again", "_call", "_caller", "_lane", "_locate", "_nbytes",
                 "_operand", "_operation", "_source", "_span", "_value", "_what")

    def __init__(self, caller, lane, call, span, value, source=None, what=None):
        self._caller, self._lane, self._call = caller, lane, call
        self._value, self._what = value, what
        self._source = source  # what is copied into the span before each call, if anything
        self._bind(span)

    def _bind(self, span):
        caller, lane, call = self._caller, self._lane, self._call
        self._span = span
        self._address = span.address if span else 0  # 0 on a device, where the tensor is used
        if self._address:
            self._operand, self._nbytes = span.owner, span.owner.nbytes
            # numpy moves an array only to resize it, which changes nbytes
            self._locate = span.owner.data_ptr if is_tensor(span.owner) else lambda: span.address
        self._again = None      # what does it where nothing else is under way
        self._operation = None  # kept between calls: making one is a tenth of a short call
        if call.plan is not None and lane.twin is None:
            operation = caller.operation(lane, call, span, self._value, self._what)
            operation.work.ended = True
            if operation.single:
                self._operation = operation
                if self._source is None:
                    self._again = fast_path.make_shortcut(caller.engine, lane, operation,
                                                          call.digest)

    def _rebind(self):
        """Follow an operand whose storage has moved, as after share_memory_() or set_()."""
        if self._operation is not None and not self._operation.work.ended:
            self._operation.work.wait()
        old, new = self._span, span_of(self._operand, "bind")
        if (new.count, new.dtype, new.settle, new.device) != (old.count, old.dtype, None, None):
            raise UsageError(f"the operand of the bound {self._call.what} is now {new.dtype.name} "
                             f"x {new.count}, or is no longer contiguous in host memory; call "
                             "comm.bind again")
        self._bind(new)

    def _copy_source(self):
        source = self._source
        self._span.owner[...] = source.detach() if is_tensor(source) else source

    def __call__(self):
        """Run the collective and return the operand. Collective and blocking."""
        if self._address and (self._locate() != self._address
                              or self._operand.nbytes != self._nbytes):
            self._rebind()
        if self._again is not None and self._again.do():
            return self._value
        operation, lane = self._operation, self._lane
        if operation is not None and not operation.work.ended:
            self._caller.engine.wait(operation.work)  # an exception has interrupted the last call
        if self._source is not None:
            self._copy_source()
        if operation is None:
            return self._caller.launch(lane, self._call, self._span, self._value,
                                       blocking=True).result()
        lane.books.compare(self._call.digest)
        work = lane.engine.submit(lane, operation, BRIEFLY)
        if not work.ended:
            lane.engine.wait(work)
        if work.error is not None:
            raise work.error
        return self._value

    def start(self):
        """Start the collective and return its `Work`, which may be a reused object. Collective.

        The previous call must have completed.
        """
        if self._address and (self._locate() != self._address
                              or self._operand.nbytes != self._nbytes):
            self._rebind()
        if self._again is not None and (work := self._again.start()):
            return work
        operation, lane = self._operation, self._lane
        if operation is not None and not operation.work.ended:
            operation.work.wait()  # an exception has interrupted who waited for it
        if self._source is not None:
            self._copy_source()
        if operation is None:
            return self._caller.launch(lane, self._call, self._span, self._value, self._what)
        lane.books.compare(self._call.digest)
        return lane.engine.submit(lane, operation)


class GroupLane:
    """A lane of a Communicator, for flat contiguous tensors; its verbs return Work at once.

    what: names the operand in errors and traces, "bucket 3".
    """

    def __init__(self, comm, lane, name=""):
        self.caller = comm.caller
        self.lane = lane
        self.name = name  # that it was asked for by

    @property
    def waited(self):
        """Seconds in which a thread of this rank did nothing but wait for this lane."""
        return self.lane.waited

    def all_reduce(self, flat, op="mean", algorithm="auto", what=None):
        """Reduce `flat` in place; its Work's result is `flat`."""
        return (self.caller.repeat(self.lane, flat, op, algorithm, True, what)
                or self._start("all_reduce", flat, op, algorithm, what))

    def reduce_scatter(self, flat, op="mean", algorithm="auto", what=None, bounds=None):
        """Leave the reduced chunk of this rank in `flat`; bounds: chunk_bounds if left out."""
        return self._start("reduce_scatter", flat, op, algorithm, what, bounds=bounds)

    def all_gather(self, flat, algorithm="auto", what=None, bounds=None):
        """Fill `flat` from every rank's own chunk of it; bounds: chunk_bounds if left out."""
        return self._start("all_gather", flat, None, algorithm, what, bounds=bounds)

    def broadcast(self, flat, root=0, algorithm="auto", what=None):
        """Overwrite `flat` with that of rank `root`."""
        return self._start("broadcast", flat, None, algorithm, what, root)

    def bind(self, collective, flat, op=None, algorithm="auto", what=None, bounds=None):
        """Return a Bound, for what is done to `flat` many times: its `start` is the verb. Local."""
        span = span_of(flat, collective)
        if span.device is not None:
            span.owner = flat  # what is kept is no further tensor of this memory: `AliasTracker`
        call = self.caller.call_of(self.lane, collective, span, op, algorithm, bounds=bounds)
        return Bound(self.caller, self.lane, call, span, flat, what=what)

    def all_to_all(self, flat, what=None):
        """Let block r of `flat` be what rank r has in this rank's block; its Work's result."""
        return self.caller.all_to_all(self.lane, flat, empty_like(flat, flat.shape), False, what)

    def all_to_all_v(self, flat, sent, received, what=None):
        """Send consecutive blocks of `flat`, in host memory: `sent[r]` elements to each rank r.

        The Work's result joins the `received[r]` elements from each rank r. Both are numpy arrays.
        """
        out = empty_like(flat, (int(received.sum()),))
        source, target = (
            RankBlocks.of_span(span_of(x, "all_to_all_v"), len(each), [0, *each.cumsum().tolist()])
            for x, each in ((flat, sent), (out, received)))
        return all_to_all.start(self.caller, self.lane, source, target, out, False, what)

    def swap(self, flat, to, source=None, what=None):
        """Send the first half of `flat` to rank `to`, and fill the second from rank `source`.

        Every rank calls it; source: `to`, if left out. A rank that names itself sends to nobody, or
        receives from nobody; in both places: it gets its own. The Work's result: the second half.
        """
        half = flat.numel() // 2
        if to == self.caller.rank and source in (None, to):
            flat[half:].copy_(flat[:half])
        return start_swap(self.caller, self.lane, span_of(flat, "swap"), to,
                          to if source is None else source, flat[half:], what)

    @property
    def direct(self):
        """See `utils.protocols.NcclChannel`."""
        return self.caller.engine.nccl.channel(self.lane.ranks)

    def enqueue(self, function, tensors, what):
        """See `utils.protocols.NcclChannel`. The thread that drives the engine calls `function`."""
        spans = [span_of(tensor, what) for tensor in tensors]
        return self.caller.enqueue(self.lane, function, spans, what)

    def _start(self, collective, flat, op, algorithm, what, root=0, bounds=None):
        span = span_of(flat, collective)
        return self.caller.start(self.lane, collective, span, op, algorithm, root=root,
                                  bounds=bounds, value=flat, what=what)


class Spare:
    """Lanes that nobody uses any more, to serve again.

    A lane costs an MPI communicator, of which there are a few thousand, and shared memory. lanes:
    all of a Communicator, in the order in which they were made, the same on every rank.
    """

    def __init__(self, lanes):
        self._lanes = lanes
        self._put = []    # GroupLanes, not looked at yet
        self._known = {}  # place in `lanes`: the name that it was asked for by

    def put(self, lane):
        """Take a GroupLane back. Local; a finalizer does it, perhaps within `take`."""
        self._put.append(lane)

    def take(self, name, gather):
        """Return a Lane that was asked for by `name` and that all ranks have put back, or None.

        Collective. gather(list) -> the lists of all ranks.
        """
        while self._put:
            lane = self._put.pop()
            self._known[self._lanes.index(lane.lane)] = lane.name
        mine = [place for place, kind in self._known.items()
                if kind == name and self._lanes[place].idle()]
        common = set(mine).intersection(*gather(mine))
        if not common:
            return None
        del self._known[min(common)]
        lane = self._lanes[min(common)]
        lane.waited = 0.0
        return lane
