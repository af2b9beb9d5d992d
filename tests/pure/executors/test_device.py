"""Devices: what torch is asked to do, which memory is refused, and that the fake finds races."""

import contextlib
import types

import fake_device
import pytest
import torch
from fake_device import Hazard, on_device

from mpitrain.errors import UsageError
from mpitrain.executors.devices import device as devices
from mpitrain.executors.devices.staging import Copy
from mpitrain.executors.runners.spans import span_of


class Recorder:
    """Stands in for torch.cuda: notes what streams and events are asked to do, and in what order.

    It shows the order of the calls, not that a GPU keeps it.
    """

    def __init__(self):
        self.said, self.streams = [], 0
        self.now = self.Stream(None)

    def Stream(self, where):  # noqa: N802
        self.streams += 1
        name = f"stream {self.streams}"
        return types.SimpleNamespace(
            name=name, wait_event=lambda event: self.said.append((name, "waits for", event.name))
        )

    def Event(self):  # noqa: N802
        event = types.SimpleNamespace(name=f"event {len(self.said)}", query=lambda: True)
        event.record = lambda stream: self.said.append((stream.name, "records", event.name))
        return event

    def device(self, where):
        return contextlib.nullcontext()

    def current_stream(self, where):
        return self.now

    @contextlib.contextmanager
    def stream(self, stream):
        before, self.now = self.now, stream
        yield
        self.now = before


class Flat(torch.Tensor):
    """A tensor that notes on which stream it is copied to."""

    recorder = None

    def copy_(self, other, non_blocking=False):
        Flat.recorder.said.append((Flat.recorder.now.name, "copies", non_blocking))
        return torch.Tensor.copy_(self, other)

    def record_stream(self, stream):
        Flat.recorder.said.append((stream.name, "keeps", None))


def test_torchs_copies_come_after_the_producer_each_on_a_stream_of_its_own(monkeypatch):
    recorder = Flat.recorder = Recorder()
    monkeypatch.setattr(torch, "get_device_module", lambda kind: recorder)
    monkeypatch.setattr(devices.gpu_threads, "select", lambda device: None)
    device = devices.TorchDevice(torch.device("cuda", 0))
    flat, host = (torch.arange(6.0).as_subclass(Flat), torch.zeros(6).as_subclass(Flat))
    produced = device.record()
    arrived = device.copy_in(flat, host, (Copy(1, 0, 2), Copy(4, 2, 1)), produced)
    returned = device.copy_out(flat, host, (Copy(0, 2, 1),), produced)
    device.order(returned)
    assert host.tolist() == [1, 2, 4, 0, 0, 0] and flat.tolist() == [4, 1, 2, 3, 4, 5]
    assert recorder.said == [
        ("stream 1", "records", produced.name),
        ("stream 2", "waits for", produced.name),
        ("stream 2", "copies", True),
        ("stream 2", "copies", True),
        ("stream 2", "records", arrived.name),
        ("stream 2", "keeps", None),
        ("stream 3", "waits for", produced.name),
        ("stream 3", "copies", True),
        ("stream 3", "records", returned.name),
        ("stream 3", "keeps", None),
        ("stream 1", "waits for", returned.name),
    ]


@pytest.mark.parametrize(
    "kind, message",
    [
        ("mps", "'mps:0': tensors of Apple GPUs"),
        ("hpu", "'hpu:0': only cuda and xpu .* x.cpu()"),
        ("meta", "'meta:0': it has no values"),
    ],
)
def test_devices_of_other_kinds_are_refused(kind, message):
    with pytest.raises(UsageError, match=message):
        devices.device_of(types.SimpleNamespace(device=torch.device(kind, 0)), "all_reduce")


class Driver:
    """Stands in for libcuda: `managed` holds the addresses of managed memory."""

    def __init__(self, managed=(), code=0):
        self.managed, self.code = managed, code

    def cuPointerGetAttribute(self, found, attribute, address):  # noqa: N802
        assert attribute == 8
        found._obj.value = address.value in self.managed
        return self.code


@pytest.mark.parametrize(
    "driver, managed", [(Driver([4096]), True), (Driver(), False), (Driver([4096], code=1), False)]
)
def test_managed_memory_is_told_by_the_driver(driver, managed):
    assert devices.is_managed(driver, 4096) is managed


def a_cuda_tensor(**more):
    return types.SimpleNamespace(
        device=torch.device("cuda", 0), shape=(3,), numel=lambda: 3, data_ptr=lambda: 4096, **more
    )


def test_managed_memory_is_refused(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: False)
    monkeypatch.setattr(devices, "_cuda_driver", lambda: Driver([4096]))
    with pytest.raises(UsageError, match=r"shape \(3,\) in managed memory.*x.clone"):
        devices.device_of(a_cuda_tensor(), "all_reduce")


def test_a_call_within_the_capture_of_a_graph_is_refused(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
    with pytest.raises(UsageError, match="capture of a CUDA graph"):
        devices.device_of(a_cuda_tensor(), "all_reduce")


def test_arrays_of_other_libraries_are_refused_with_a_remedy():
    class Array:
        __cuda_array_interface__ = {}

    with pytest.raises(UsageError, match=r"not Array .*torch.as_tensor"):
        span_of(Array(), "all_reduce")


# -- which GPU a rank takes --------------------------------------------------------------------


def a_node(monkeypatch, gpus, current=None):
    """Let torch believe in so many GPUs; return the list of those that are made current."""
    made_current = []
    monkeypatch.setattr(devices, "_taken", None)
    monkeypatch.setattr(devices.gpu_threads, "select", lambda device: None)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: gpus > 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: current is not None)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: current)
    monkeypatch.setattr(torch.cuda, "set_device", made_current.append)
    return made_current


@pytest.mark.parametrize("gpus, local_rank, index", [(4, 0, 0), (4, 3, 3), (2, 3, 1), (1, 5, 0)])
def test_a_rank_takes_the_gpu_of_its_number_and_shares_where_there_are_fewer(
    monkeypatch, gpus, local_rank, index
):
    made_current = a_node(monkeypatch, gpus)
    assert devices.take(local_rank) == torch.device("cuda", index)
    assert made_current == [torch.device("cuda", index)]


def test_the_gpu_is_chosen_once(monkeypatch):
    made_current = a_node(monkeypatch, 4)
    assert devices.take(2) == devices.take(3) == torch.device("cuda", 2)
    assert len(made_current) == 1


def test_a_gpu_that_the_program_has_chosen_stays(monkeypatch):
    a_node(monkeypatch, 4, current=3)
    assert devices.take(1) == torch.device("cuda", 3)


def test_a_gpu_that_cannot_be_used_leaves_the_rank_on_the_cpu_and_is_told(monkeypatch, capfd):
    def refuse(wanted):
        raise RuntimeError("all CUDA-capable devices are busy")

    a_node(monkeypatch, 2)
    monkeypatch.setattr(torch.cuda, "set_device", refuse)
    assert devices.take(1) == devices.take(1) == torch.device("cpu")
    assert capfd.readouterr().err.count("cuda:1 cannot be used: all CUDA-capable devices are") == 1


@pytest.mark.parametrize("kind, expected", [("xpu", "xpu:5"), ("mps", "cpu")])
def test_a_rank_takes_an_intel_gpu_but_no_apple_gpu(monkeypatch, kind, expected):
    a_node(monkeypatch, 0)
    module = torch.get_device_module(kind)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device(kind))
    monkeypatch.setattr(module, "is_available", lambda: True)
    monkeypatch.setattr(module, "device_count", lambda: 12)
    monkeypatch.setattr(torch.xpu, "set_device", lambda device: None)
    assert devices.take(5) == torch.device(expected)


def test_without_a_gpu_it_is_the_cpu(monkeypatch):
    made_current = a_node(monkeypatch, 0)
    assert devices.take(1) == torch.device("cpu") and not made_current


# -- the fake itself ---------------------------------------------------------------------------


@pytest.fixture
def fake(monkeypatch):
    device = fake_device.install(monkeypatch)
    yield device
    device.close()


def whole(flat):
    return (Copy(0, 0, flat.numel()),)


def test_the_fake_copies_later_and_in_order(fake):
    x = on_device(torch.arange(4.0))
    host = fake.host(x)
    assert not torch.equal(host, torch.arange(4.0))
    event = fake.copy_in(x, host, whole(x), fake.record())
    while not fake.ended(event):
        pass
    assert host.tolist() == [0, 1, 2, 3]
    host += 1
    fake.order(fake.copy_out(x, host, whole(x), fake.record()))
    assert x.cpu().tolist() == [1, 2, 3, 4]


def test_the_fake_finds_a_read_beside_a_copy_to_the_same_place(fake):
    x = on_device(torch.zeros(4))
    host = fake.host(x)
    event = fake.copy_out(x, host, whole(x), fake.record())
    event.done.wait()  # that it has happened to end is no order
    with pytest.raises(Hazard, match="current stream reads what the outward stream writes"):
        x.sum()
    fake.order(event)
    x.sum()


def test_the_fake_finds_a_write_beside_a_copy_from_the_same_place(fake):
    x = on_device(torch.zeros(4))
    event = fake.copy_in(x, fake.host(x), whole(x), fake.record())
    x.sum()
    with pytest.raises(Hazard, match="current stream writes what the inward stream reads"):
        x.add_(1)
    fake.order(event)
    x.add_(1)


def test_the_fake_finds_a_copy_that_does_not_wait_for_the_producer(fake):
    x = on_device(torch.zeros(4))
    before = fake.record()
    fake.launch(lambda: None, x)
    with pytest.raises(Hazard, match="inward stream reads what the current stream writes"):
        fake.copy_in(x, fake.host(x), whole(x), before)


def test_the_fake_lets_other_places_of_one_tensor_alone(fake):
    x = on_device(torch.zeros(8))
    fake.copy_out(x[:4], fake.host(x[:4]), (Copy(0, 0, 4),), fake.record())
    x[4:].add_(1)


def test_memory_of_the_fake_has_no_address_for_the_host(fake):
    x = on_device(torch.zeros(4))
    assert x.data_ptr() > fake_device.NOT_AN_ADDRESS and not x.is_cpu
    with pytest.raises(TypeError):
        x.numpy()
