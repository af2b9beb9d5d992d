"""Python objects between ranks: pickled, so only between ranks that run the same trusted code.

Not for tensors or large data: the verbs of Communicator move those without copies. A CUDA
tensor in an object arrives on the receiver's GPU.
"""

import io
import pickle
import sys

import numpy

from mpitrain.errors import UsageError
from mpitrain.utils import gpu_threads

LIMIT = 1 << 30  # bytes of one pickled object


def broadcast_object(rank, broadcast, o, root=0):
    """Return rank `root`'s `o` on every rank. Collective.

    broadcast(array, root): overwrites a numpy array with that of `root`; a verb, or a lane's.
    """
    data = _pickled(o) if rank == root else numpy.empty(0, numpy.uint8)
    length = numpy.array([data.size], numpy.int64)
    broadcast(length, root)
    _check(int(length[0]), root)
    if rank != root:
        data = numpy.empty(int(length[0]), numpy.uint8)
    broadcast(data, root)
    return o if rank == root else pickle.loads(data)


def all_gather_object(comm, o):
    """Return the list of every rank's `o`, by rank. Collective."""
    data = _pickled(o)
    lengths = comm.all_gather(numpy.array([data.size], numpy.int64)).reshape(-1)
    for rank, length in enumerate(lengths):
        _check(int(length), rank)
    joined = comm.all_gather_v(data[:LIMIT])
    starts = lengths.cumsum() - lengths
    return [pickle.loads(joined[start:start + length])
            for start, length in zip(starts, lengths, strict=True)]


def _pickled(o):
    file = io.BytesIO()
    (pickle.Pickler if gpu_threads.selected() is None else _GpuPickler)(file, protocol=5).dump(o)
    return numpy.frombuffer(file.getbuffer(), numpy.uint8)


class _GpuPickler(pickle.Pickler):
    """torch would restore a tensor on the sender's GPU, and so create a CUDA context there."""

    def reducer_override(self, o):
        if type(o) is sys.modules["torch"].Tensor and o.device.type in gpu_threads.GPU_TYPES:
            return _on_own_gpu, (o.detach().cpu(), o.requires_grad)
        return NotImplemented


def _on_own_gpu(x, requires_grad):
    return x.to(gpu_threads.selected() or "cpu").requires_grad_(requires_grad)


def _check(nbytes, rank):
    """Raise on every rank alike: the lengths are known to all before the objects move."""
    if nbytes > LIMIT:
        raise UsageError(f"the object of rank {rank} takes {nbytes} bytes pickled, the limit is "
                         f"{LIMIT}; send its arrays with broadcast or all_gather_v")
