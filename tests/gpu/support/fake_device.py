"""A device without hardware: memory of its own, streams that are late, and a detector of races.

A FakeTensor lies in "device memory": its address is no address, and host code cannot read it but
through the Device. Copies are carried out by threads, in the order of their stream, each after a
random delay. What torch does with a FakeTensor is done on the current stream.

The detector orders accesses as streams and events do (vector clocks), not as they happened to take
place: two accesses of one place, one of them a write, with no event between them raise Hazard, each
time. Host memory is filled with POISON before anything is copied there.

`FakeDevice.waits` lists the calls in which the host would wait for a GPU.
"""

import contextlib
import ctypes
import functools
import random
import tempfile
import threading
import types

import torch
from fake_streams import Stream, join
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils import _pytree

from mpitrain.executors.devices import device as devices
from mpitrain.executors.devices import staging

WHERE = torch.device("privateuseone", 0)
POISON = 0x5B
NOT_AN_ADDRESS = 1 << 60
# what reads and writes no elements
_FREE = {
    "__get__",
    "__set__",
    "__getitem__",
    "__len__",
    "view",
    "detach",
    "numel",
    "dim",
    "size",
    "stride",
    "is_contiguous",
    "is_conj",
    "is_neg",
    "element_size",
    "new_empty",
    "as_strided",
    "storage_offset",
    "untyped_storage",
    "requires_grad_",
    "register_hook",
    "resolve_conj",
    "resolve_neg",
    "register_post_accumulate_grad_hook",
    "is_floating_point",
    "is_complex",
    "empty_like",
    "has_names",
    "reshape",
    "expand",
    "unbind",
    "nelement",
    "backward",
    "split",
    "t",
    "transpose",
    "_is_view",
    "narrow",
    "view_as",
    "__hash__",
    "is_inference",
    "zeros_like",
}
# what returns values to the host, or a tensor whose size depends on them
_WAITS = {"item", "tolist", "__bool__", "__int__", "__float__", "__index__", "equal", "allclose"}
_WAITS |= {"nonzero", "argwhere", "masked_select", "unique", "unique_consecutive", "isin"}


class Hazard(AssertionError):
    """Two accesses of one place in device memory that no event orders."""


class FakeDevice(devices.Device):
    """A `devices.device.Device`, and the current stream of the program that uses it."""

    def __init__(self, seed=0, late=(0.0001, 0.0008)):
        chance = random.Random(seed)
        self.current, self._in, self._out, self._fold = (
            Stream(name, chance, late) for name in ("current", "inward", "outward", "folding")
        )
        self._windows = []  # (file, tensor): memory that other processes map
        self._host = {}  # what the host has seen to be done
        self._accesses = []  # (storage, begin, end, stream name, number, whether it writes)
        self._lock = threading.RLock()
        self.copied_in = self.copied_out = 0  # elements
        self.waits = []  # names of torch's functions

    # -- the Device ------------------------------------------------------------------------------

    def host(self, flat):
        host = torch.empty(flat.numel(), dtype=flat.dtype)
        host.view(torch.uint8).fill_(POISON)
        return host

    def record(self):
        with self._lock:
            return self.current.put(lambda: None)

    def copy_in(self, flat, host, copies, after):
        return self._copy(
            self._in,
            flat,
            copies,
            after,
            writes=False,
            copy=lambda d, h: _raw(host)[h].copy_(_raw(flat)[d]),
        )

    def copy_out(self, flat, host, copies, after):
        return self._copy(
            self._out,
            flat,
            copies,
            after,
            writes=True,
            copy=lambda d, h: _raw(flat)[d].copy_(_raw(host)[h]),
        )

    def address(self, flat):
        return _raw(flat).data_ptr()  # for an MPI that takes such pointers

    def give_back(self, host, after, on_current):
        pass

    def words(self, count):
        return torch.zeros(count, dtype=torch.int32)

    def stream(self):
        return self.current.name

    def signal(self, address):
        """Set the word; the host, which reads it, has seen by then what comes before."""
        with self._lock:
            before = self._in.put(lambda: None)

        def set_word():
            self.ended(before)
            ctypes.c_uint32.from_address(address).value = 1

        self._in.put(set_word)

    def call(self, function, address):
        self.current.put(lambda: function(ctypes.c_void_p(address)))

    def window(self, nbytes):
        file = tempfile.NamedTemporaryFile(prefix="mpitrain-window-", dir="/dev/shm")
        file.truncate(nbytes)
        window = torch.from_file(file.name, shared=True, size=nbytes, dtype=torch.uint8)
        self._windows.append((file, window.fill_(POISON)))
        return window.as_subclass(FakeTensor)

    def share(self, flat):
        address = _raw(flat).data_ptr()
        file, window = next(
            (file, window)
            for file, window in self._windows
            if 0 <= address - window.data_ptr() < len(window)
        )
        return f"{file.name} {address - window.data_ptr()} ".encode()

    def open(self, record, flat):
        name, begin, _ = record.split(b" ", 2)
        end = int(begin) + flat.nbytes
        whole = torch.from_file(name.decode(), shared=True, size=end, dtype=torch.uint8)
        return whole[int(begin) :].view(flat.dtype).as_subclass(FakeTensor)

    def compute(self, function, tensors, after):
        with self._lock:
            if after is not None:
                self._fold.wait(after)
            join(self._fold.clock, self._host)
            self._note(self._fold, tensors, True)
            return self._fold.put(lambda: function(*map(_raw, tensors)))

    def ended(self, event):
        if not event.done.is_set():
            return False
        with self._lock:
            join(self._host, event.clock)
        return True

    def order(self, event):
        with self._lock:
            self.current.wait(event)

    # -- the program -----------------------------------------------------------------------------

    def launch(self, function, *written):
        """Begin `function` on the current stream; it writes to the tensors `written`."""
        with self._lock:
            self._note(self.current, written, True)
            self.current.put(function)

    def later(self, x, value):
        """Let `x` get `value` on the current stream, a little later."""
        self.launch(lambda: _raw(x).fill_(value), x)

    def on(self, tensor):
        """Return a copy of `tensor` in device memory."""
        return on_device(tensor)

    def read(self, tensor):
        """Return a copy in host memory, as a program gets it."""
        assert isinstance(tensor, FakeTensor)
        return tensor.cpu()

    def now(self, tensor):
        """Return a copy of what lies there at this moment."""
        return _raw(tensor).clone()

    def touch(self, read, written):
        """Do what is done at once: check it, and wait until all that comes before has ended."""
        with self._lock:
            self._note(self.current, read, False)
            self._note(self.current, written, True)
        self.current.drain()

    def synchronize(self, where):
        """Wait for all streams, as torch.cuda.synchronize does."""
        self.waits.append("synchronize")
        for stream in (self.current, self._in, self._out, self._fold):
            with self._lock:
                event = stream.put(lambda: None, late=False)
            event.done.wait()
            self.ended(event)

    def close(self):
        """End the streams."""
        for stream in (self.current, self._in, self._out, self._fold):
            stream.close()
        for file, _ in self._windows:
            file.close()

    def _copy(self, stream, flat, copies, after, writes, copy):
        with self._lock:
            if after is None:
                stream = self.current
            else:
                stream.wait(after)
            join(stream.clock, self._host)
            event = stream.put(lambda: None)
            for place in copies:
                part = slice(place.device, place.device + place.count)
                self._note(stream, [_raw(flat)[part]], writes)
                event = stream.put(
                    lambda part=part, place=place: copy(
                        part, slice(place.host, place.host + place.count)
                    )
                )
                if writes:
                    self.copied_out += place.count
                else:
                    self.copied_in += place.count
            return event

    def _note(self, stream, tensors, writes):
        """Check and note an access by the next call of `stream`."""
        self._accesses = [a for a in self._accesses if not a[0].expired()]
        for tensor in tensors:
            raw = _raw(tensor)
            if not raw.numel():
                continue
            storage = StorageWeakRef(raw.untyped_storage())
            begin = raw.data_ptr()
            end = (
                begin
                + (1 + sum((n - 1) * s for n, s in zip(raw.shape, raw.stride(), strict=True)))
                * raw.element_size()
            )
            for other, lo, hi, name, number, wrote in self._accesses:
                if (
                    other == storage
                    and lo < end
                    and begin < hi
                    and (wrote or writes)
                    and stream.clock.get(name, 0) < number
                    and name != stream.name
                ):
                    raise Hazard(
                        f"the {stream.name} stream {'writes' if writes else 'reads'} what "
                        f"the {name} stream {'writes' if wrote else 'reads'}, and no "
                        "event is between them"
                    )
            self._accesses.append(
                (storage, begin, end, stream.name, stream.clock.get(stream.name, 0) + 1, writes)
            )


_device = None  # the FakeDevice of this process


class FakeTensor(torch.Tensor):
    """A tensor in the memory of the FakeDevice."""

    is_cpu = property(lambda self: False)
    device = property(lambda self: WHERE)

    def data_ptr(self):
        return NOT_AN_ADDRESS + _raw(self).data_ptr()

    def cpu(self):
        return self.to("cpu")

    def numpy(self):
        raise TypeError("a tensor on a device is not numpy's")

    @classmethod
    def __torch_function__(cls, func, types, args=(), kwargs=None):
        kwargs = _here(kwargs or {})
        if _waits(func.__name__, args, kwargs):
            _device.waits.append(func.__name__)
        if func.__name__ not in _FREE:
            leaves = [x for x in _pytree.tree_leaves((args, kwargs)) if isinstance(x, FakeTensor)]
            writes = func.__name__.endswith("_") or func.__name__ == "__setitem__"
            first = args[0] if writes else kwargs.get("out")
            written = [x for x in _pytree.tree_leaves(first) if isinstance(x, FakeTensor)]
            _device.touch(leaves, written)
        found = super().__torch_function__(func, types, args, kwargs)
        if func.__name__ == "to" and "cpu" in map(str, (*args[1:], *kwargs.values())):
            return _raw(found).clone()
        if func.__name__ == "copy_":
            return args[0]  # which may be in host memory
        return found


def _waits(name, args, kwargs):
    """Return whether this call would wait for the current stream with CUDA tensors."""
    if name in ("__getitem__", "__setitem__"):
        indices = [x for x in _pytree.tree_leaves(args[1]) if isinstance(x, torch.Tensor)]
        uploads = name == "__setitem__" and not isinstance(args[2], FakeTensor)  # even a number
        return any(uploads or x.dtype is torch.bool for x in indices)
    if name == "copy_":
        between = isinstance(args[0], FakeTensor) != isinstance(args[1], FakeTensor)
        return between and not kwargs.get("non_blocking")
    return name in _WAITS or name == "to" and "cpu" in map(str, (*args[1:], *kwargs.values()))


def _maker(make):
    """Return torch's `make`, which gives FakeTensors where it is told to make them on WHERE."""

    @functools.wraps(make)  # torch hands it on by its name
    def made(*args, **kwargs):
        there = kwargs.get("device") == WHERE or WHERE in args[1:]
        if there and args and isinstance(args[0], FakeTensor):  # `to`, and it is there already
            args = (_raw(args[0]), *args[1:])
        args = [torch.device("cpu") if arg is WHERE else arg for arg in args]
        found = make(*args, **_here(kwargs))
        return found.as_subclass(FakeTensor) if there else found

    return made


def install(monkeypatch, made=None):
    """Let mpitrain meet a FakeDevice on WHERE until the test ends; return it."""
    global _device
    _device = made or FakeDevice()
    monkeypatch.setitem(devices.DRIVERS, WHERE.type, lambda _: _device)
    monkeypatch.delitem(devices._made, WHERE, raising=False)
    for name in ("empty", "zeros", "ones", "full", "tensor", "arange"):
        monkeypatch.setattr(torch, name, _maker(getattr(torch, name)))
    module = types.SimpleNamespace(synchronize=_device.synchronize)
    monkeypatch.setattr(torch, WHERE.type, module, raising=False)
    monkeypatch.setattr(torch, "get_device_module", torch.get_device_module.__wrapped__)  # no cache
    monkeypatch.setattr(torch.amp, "is_autocast_available", lambda kind: kind == "cpu")
    monkeypatch.setattr(torch.Tensor, "to", _maker(torch.Tensor.to))
    wrapper = torch.Tensor._make_wrapper_subclass
    monkeypatch.setattr(
        torch.Tensor,
        "_make_wrapper_subclass",
        staticmethod(lambda cls, *args, **kwargs: wrapper(cls, *args, **_here(kwargs))),
    )
    return _device


@contextlib.contextmanager
def a_device(monkeypatch, comm, made):
    """Let the verbs of `comm` meet the FakeDevice `made`, in segments of 512 bytes: many."""
    monkeypatch.setattr(staging, "SEGMENT", 512)
    comm.caller._calls.clear()
    yield install(monkeypatch, made)
    comm.caller._calls.clear()
    made.close()


def on_device(tensor):
    """Return a copy of `tensor` in device memory."""
    return tensor.detach().clone().as_subclass(FakeTensor)


def _raw(tensor):
    """Return the same memory as a plain tensor."""
    with torch._C.DisableTorchFunctionSubclass():
        return tensor.detach().as_subclass(torch.Tensor)


def _here(kwargs):
    return {**kwargs, "device": torch.device("cpu")} if kwargs.get("device") == WHERE else kwargs
