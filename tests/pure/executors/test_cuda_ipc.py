"""How device memory is named for other processes, by a driver that only keeps books."""

import ctypes

import pytest

from mpitrain.executors.devices import cuda_ipc

ALLOCATIONS = {0x7000: 0x1000, 0x9000: 0x4000}  # where they begin: bytes
THERE = 0x100000  # further up in the process that maps them


class Driver:
    """libcuda, as far as `cuda_ipc` calls it."""

    def __init__(self, failing=None):
        self.mapped = []
        self.cuIpcOpenMemHandle_v2 = lambda *arguments: self._open(*arguments)
        self.failing = failing

    def cuMemGetAddressRange_v2(self, base, nbytes, address):  # noqa: N802
        begin = max(begin for begin in ALLOCATIONS if begin <= address.value)
        base._obj.value, nbytes._obj.value = begin, ALLOCATIONS[begin]
        return 1 if self.failing == "range" else 0

    def cuIpcGetMemHandle(self, handle, base):  # noqa: N802
        ctypes.memmove(handle._obj.reserved, b"\0" + base.value.to_bytes(8, "little"), 9)
        return 0

    def _open(self, address, handle, flags):
        begin = int.from_bytes(bytes(handle.reserved)[1:9], "little")
        self.mapped.append((begin, flags))
        address._obj.value = begin + THERE
        return 0

    def cuGetErrorString(self, code, text):  # noqa: N802
        text._obj.value = b"invalid argument"


def test_another_process_finds_the_same_memory_and_maps_it_once():
    driver, opened = Driver(), {}
    for address in (0x9000, 0x9100, 0xCFFF, 0x7008):
        record = cuda_ipc.name(driver, address) + bytes(48)  # as it arrives: with what fills it up
        assert cuda_ipc.find(driver, record, opened) == address + THERE
    assert driver.mapped == [(0x9000, 1), (0x7000, 1)]


def test_an_error_of_the_driver_is_told_in_its_words():
    with pytest.raises(RuntimeError, match="cuMemGetAddressRange_v2: invalid argument"):
        cuda_ipc.name(Driver("range"), 0x9000)
