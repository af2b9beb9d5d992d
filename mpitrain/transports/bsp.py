"""Bulk synchronous: every replica sees the mean of all gradients in every step; none drifts."""

from contextlib import nullcontext

from mpitrain.utils.protocols import wait_for_transfer


class BSP:
    """All-reduce each part of a bucket to its mean, at once or as its two halves.

    After it the replicas are bitwise equal, if they were before: all ranks get the same bits.
    flags: a lane for parts without gradients, which the host reads: they need not wait for what
    only a device waits for. In `start` and `scatter` the part's last work must have arrived, so
    that the host is ahead of a device by one pass at most, and as much memory is held.
    NCCL holds none, and the host does not wait for it.
    probes: a `MeteredComm`, which counts the parts without a bucket: those that autotuning times.
    op: of the all-reduce; Horovod's optimizer may want the sum.
    """

    residuals = None

    def __init__(self, lane, algorithm="auto", flags=None, probes=None, op="mean"):
        self.lane = lane
        self.algorithm = algorithm
        self.flags = flags or lane
        self._probes = probes
        self._op = op

    def begin(self, arena, adds):
        """A pass of the parts of `arena` begins: nothing is kept of the last one."""

    def start(self, part):
        """Submit the all-reduce of `part.span`; return its Work."""
        work = part.work
        if work is not None and (work.crossing is not None or not work.ended):
            wait_for_transfer(work)
        if part.bucket is None and self._probes is not None:
            self._probes.count_all_reduce(part.span)
        bound = part.bound.get("all_reduce")
        if bound is None:
            lane = self.flags if part.bucket and not part.bucket.slots else self.lane
            bound = part.bound["all_reduce"] = lane.bind("all_reduce", part.span, self._op,
                                                         self.algorithm, what=part.what)
        return bound.start()

    def start_on(self, part, values):
        """Launch the all-reduce of `values`, which are laid out like `part.span`."""
        return self.lane.all_reduce(values, self._op, self.algorithm, what=part.what)

    def scatter(self, part):
        """Submit the first half: the mean of this rank's chunk of `part.bounds`."""
        if part.work is not None:
            wait_for_transfer(part.work)
        return self._half("reduce_scatter", part, "mean")

    def hold(self, parts):
        """The chunks of `parts`, parameters, are about to be updated: nothing is remembered."""

    def gather(self, part):
        """Submit the second half: every rank's chunk to all ranks."""
        return self._half("all_gather", part)

    def in_background(self):
        """Return a context that does nothing: the engine completes every collective by itself."""
        return nullcontext()

    def clear_rounding_errors(self):
        """Do nothing: the gather is exact."""

    def _half(self, collective, part, op=None):
        if part.bucket is None and self._probes is not None:
            self._probes.count_half(part.span)
        bound = part.bound.get(collective)
        if bound is None:
            bound = part.bound[collective] = self.lane.bind(collective, part.span, op,
                                                            what=part.what, bounds=part.bounds)
        return bound.start()
