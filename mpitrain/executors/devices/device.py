"""Devices: how bytes get from device memory to host memory and back, in the order of streams.

A Device copies, and says when a copy has ended; what is copied, and when, is `crossing`'s concern.
`TorchDevice` does it through torch, for NVIDIA GPUs (and, the same calls, for ROCm and XPU).
None of it was ever run on a GPU: see README. tests/gpu/support/fake_device.py is another Device.

    current stream   ... producer |record                               |order  consumer ...
    inward stream                 `--> copy  copy  copy
    host                                 transfer  transfer  transfer
    outward stream                           copy  copy      copy |event'

Copies wait for what the caller's current stream had been given at the call, and whoever waits for
the result makes its current stream wait: the host waits for neither.
"""

import contextlib
import ctypes
from functools import cache
from typing import Protocol

from mpitrain.errors import UsageError
from mpitrain.executors.devices import cuda_ipc
from mpitrain.executors.devices.pinned_pool import PinnedPool
from mpitrain.utils import gpu_threads
from mpitrain.utils.log import note

_taken = None   # the torch.device of this process, once chosen
IS_MANAGED = 8  # CU_POINTER_ATTRIBUTE_IS_MANAGED
REFUSED = {
    "meta": "it has no values; give it some with torch.empty_like(x, device='cpu')",
    "mps": "tensors of Apple GPUs are not supported; pass x.cpu()",
}


def take(local_rank):
    """Return this process's torch.device, and make it torch's current one. Local; chosen once.

    Of the node's GPUs, or those that CUDA_VISIBLE_DEVICES leaves, number local_rank; where ranks
    are more than GPUs they share them in turn. A GPU other than the first that the program has made
    current itself stays. Without a GPU it is the CPU.
    """
    global _taken
    if _taken is None:
        import torch

        kind = gpu_threads.gpu_type()
        module = kind and torch.get_device_module(kind)
        if not (module and module.device_count()):
            return torch.device("cpu")
        chosen = module.current_device() if module.is_initialized() else 0
        wanted = torch.device(kind, chosen or local_rank % module.device_count())
        try:
            module.set_device(wanted)
            gpu_threads.select(wanted)
        except RuntimeError as error:  # another process has it for itself, say
            note(f"mpitrain: local rank {local_rank} stays on the CPU, {wanted} cannot be used: "
                 f"{error}")
            wanted = torch.device("cpu")
        _taken = wanted
    return _taken


class Device(Protocol):
    """What carries out copies. flat: a 1-D tensor on the device; host: one in host memory.

    Name it as the base: some of it is the same for all.
    """

    def host(self, flat):
        """Return an uninitialised host tensor as long as `flat`, fit to be copied to and from.

        It may be in use until the next copy in has ended, even an empty one.
        """

    def give_back(self, host, after, on_current):
        """Take back what `host` returned; it is needed until the event `after` has ended.

        on_current: whether that event is on the current stream, and not on that of the copies out.
        """

    def record(self):
        """Return an event that ends when all that the current stream was given so far has ended."""

    def copy_in(self, flat, host, copies, after):
        """Begin `copies` (of `staging`) from `flat` to `host` once `after` has ended; their event.

        Of one Device, copies in are carried out in the order of the calls.
        """

    def copy_out(self, flat, host, copies, after):
        """Begin `copies` from `host` to `flat`, in the same way; return their event.

        after: None, where they belong to the current stream.
        """

    def address(self, flat):
        """Return where `flat` lies, for an MPI that takes pointers to device memory."""

    def compute(self, function, tensors, after):
        """Begin function(*tensors) on a stream of its own once `after` has ended; its event.

        after: None, where all that comes before has ended.
        """

    def window(self, nbytes):
        """Return new device memory, of uint8, that other processes can map."""

    def share(self, flat):
        """Return at most 128 bytes by which they find `flat`, a part of such memory."""

    def open(self, record, flat):

        """Return the other process's tensor that its `share` has named; it is like `flat`."""

    def ended(self, event):
        """Say whether `event` has ended, without waiting."""

    def order(self, event):
        """Let what the current stream is given from here on wait for `event`; not the host."""

    def retain(self, tensor):
        """Keep the memory of `tensor` from being reused until the current stream has read it."""

    # What `gates` changes: here the host waits for MPI, and streams do not wait for the host.

    def at_hand(self):
        """Say whether the engine's thread may begin copies out now."""
        return True

    def keeps(self, ended):
        """Say whether the device holds on to an operation that has ended; else it gives back."""
        return False

    def may_shut(self):
        """Say whether the current stream may wait for the host.

        Where a trial has found so, `gates` needs stream() -> what tells the current stream
        from others; words(count) -> so many int32 zeros in pinned memory; signal(address): the
        stream of the copies in sets that word to 1; call(function, address): the current stream
        has the host call it, in C.
        """
        return False


class TorchDevice(Device):
    """A device that torch has streams and pinned host memory for: cuda (ROCm, too) and xpu."""

    def __init__(self, device):
        import torch

        self._torch = torch
        self._module = torch.get_device_module(device.type)
        self._where = device
        gpu_threads.select(device)  # the program may use another GPU than `take` chose
        self._inward = self._module.Stream(device)
        self._outward = self._module.Stream(device)
        self._folding = self._module.Stream(device)
        self._opened = {}  # memory of other processes: see `cuda_ipc.find`
        self._pool = PinnedPool(self._pin, self._may_reuse)

    def host(self, flat):
        with self._module.device(self._where):  # the pool queries events
            return self._pool.lend(flat.numel(), flat.dtype)

    def give_back(self, host, after, on_current):
        stream = self._module.current_stream(self._where) if on_current else self._outward
        self._pool.give_back(host, (stream, after))

    def _pin(self, nbytes):
        with self._torch.inference_mode(False):  # it also serves calls outside of that mode
            return self._torch.empty(nbytes, dtype=self._torch.uint8, device="cpu", pin_memory=True)

    def _may_reuse(self, last_copy):
        """Say whether later copies in may overwrite what a copy out reads; if so, they follow it.

        So a host that runs ahead pins no more. The next copy in waits for the current stream
        anyway, and the outward stream holds only copies that are ready. Any other stream may have
        much to do first, or stand at a gate.
        """
        stream, event = last_copy
        if event.query():
            return True
        if stream not in (self._outward, self._module.current_stream(self._where)):
            return False
        self._inward.wait_event(event)
        return True

    def record(self):
        stream = self._module.current_stream(self._where)
        event = self._module.Event()
        event.record(stream)
        return event

    def copy_in(self, flat, host, copies, after):
        return self._copy(self._inward, flat, copies, after,
                          lambda device, there: host[there].copy_(flat[device], non_blocking=True))

    def copy_out(self, flat, host, copies, after):
        return self._copy(self._outward, flat, copies, after,
                          lambda device, there: flat[device].copy_(host[there], non_blocking=True))

    @gpu_threads.transferring()
    def _copy(self, stream, flat, copies, after, copy):
        stream = self._module.current_stream(self._where) if after is None else stream
        with self._on(stream):
            if after is not None:
                stream.wait_event(after)
            for place in copies:
                copy(slice(place.device, place.device + place.count),
                     slice(place.host, place.host + place.count))
            event = self._module.Event()
            event.record(stream)
        if copies:  # freed before that, it must not be given to another before the copy has ended
            flat.record_stream(stream)
        return event

    @contextlib.contextmanager
    def _on(self, stream):
        """Make `stream` current, in any thread.

        Leaving torch's stream context sets the thread's previous device, which creates a CUDA
        context there. Leaving the device context does not. Tensors that were made in inference
        mode can be written only in that mode, which belongs to a thread too.
        """
        with (self._module.device(self._where), self._module.stream(stream),
              self._torch.inference_mode()):
            yield

    def address(self, flat):
        return flat.data_ptr()

    @gpu_threads.transferring()
    def compute(self, function, tensors, after):
        with self._on(self._folding):
            if after is not None:
                self._folding.wait_event(after)
            function(*tensors)
            event = self._module.Event()
            event.record(self._folding)
        for tensor in tensors:
            tensor.record_stream(self._folding)
        return event

    def window(self, nbytes):
        return self._torch.empty(nbytes, dtype=self._torch.uint8, device=self._where)

    def share(self, flat):
        with self._context():
            return cuda_ipc.name(_cuda_driver(), flat.data_ptr())

    def open(self, record, flat):
        from mpitrain.utils.torch_compat import storage_from_pointer

        with self._context():
            address = cuda_ipc.find(_cuda_driver(), record, self._opened)
        # as memory of this device: it is read from here, though it may lie on another
        storage = storage_from_pointer(address, self._where, flat.nbytes)
        return self._torch.empty(0, dtype=flat.dtype, device=self._where).set_(storage)

    @contextlib.contextmanager
    def _context(self):
        """The driver's own calls find this device's context, in any thread."""
        with self._module.device(self._where):
            self._module.current_stream().query()  # gives the thread a context, if it has none
            yield

    def ended(self, event):
        with self._module.device(self._where):  # another one may be current in this thread
            return event.query()

    def order(self, event):
        self._module.current_stream(self._where).wait_event(event)

    def retain(self, tensor):
        tensor.record_stream(self._module.current_stream(self._where))

    def stream(self):
        return self._module.current_stream(self._where).cuda_stream

    def words(self, count):
        with self._module.device(self._where):
            return self._pin(4 * count).view(self._torch.int32).zero_()

    def signal(self, address):
        with self._context():
            cuda_ipc.call(_cuda_driver(), "cuStreamWriteValue32_v2",
                          ctypes.c_void_p(self._inward.cuda_stream), ctypes.c_uint64(address), 1, 0)

    def call(self, function, address):
        with self._context():
            cuda_ipc.call(_cuda_driver(), "cuLaunchHostFunc", ctypes.c_void_p(self.stream()),
                          function, ctypes.c_void_p(address))


DRIVERS = dict.fromkeys(gpu_threads.GPU_TYPES, TorchDevice)  # by device type: makes the Device
_made = {}  # torch.device -> Device


def device_of(x, verb):
    """Return the Device that a tensor outside of host memory is on. Local.

    Raises UsageError for memory of a kind that is refused, and within the capture of a CUDA graph,
    which could not hold what the host does.
    """
    kind = x.device.type
    if kind not in DRIVERS:
        reason = REFUSED.get(kind, "only cuda and xpu devices are supported; pass x.cpu()")
        raise UsageError(f"{verb}: a tensor on device {str(x.device)!r}: {reason}")
    if kind == "cuda":
        _check_cuda(x, verb)
    device = _made.get(x.device)
    if device is None:
        device = _made[x.device] = DRIVERS[kind](x.device)
    return device


def _check_cuda(x, verb):
    import torch

    if torch.cuda.is_current_stream_capturing():
        raise UsageError(f"{verb} within the capture of a CUDA graph: communication cannot be part "
                         "of a graph; call it between replays")
    driver = _cuda_driver()
    if driver is not None and x.numel() and is_managed(driver, x.data_ptr()):
        raise UsageError(f"{verb}: a tensor of shape {tuple(x.shape)} in managed memory, whose "
                         "pages move between host and device; pass x.clone()")


def is_managed(driver, address):
    """Say whether the CUDA `driver` (libcuda, or what stands in for it) manages `address`."""
    found = ctypes.c_uint(0)
    code = driver.cuPointerGetAttribute(ctypes.byref(found), IS_MANAGED,
                                        ctypes.c_uint64(address))
    return code == 0 and found.value != 0


@cache
def _cuda_driver():
    """Return libcuda; None under ROCm, which has none."""
    try:
        return ctypes.CDLL("libcuda.so.1")
    except OSError:
        return None
