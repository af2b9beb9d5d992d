"""How a rank tells near ones from far ones: by reads of lines that have changed (distance.h)."""

import ctypes
import platform

import pytest

from mpitrain.executors.runners import native

ALWAYS, NEVER = 1, 2**32 - 1  # ticks from memory, compared with which everything, nothing is slow


class Distance(ctypes.Structure):
    _fields_ = [
        ("value", ctypes.c_uint64),
        ("ticks", ctypes.c_uint32 * 3),
        ("turn", ctypes.c_uint32),
        ("far", ctypes.c_int),
    ]


@pytest.fixture(scope="module")
def library():
    found = native.load()
    if found is None or platform.machine() != "x86_64":
        pytest.skip("distances are measured by the native part, on x86-64")
    found.mt_measure.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_uint32]
    return found


def read(library, distance, value, memory):
    line = ctypes.c_uint64(value)
    library.mt_measure(ctypes.addressof(distance), ctypes.addressof(line), memory)
    return distance.far


def test_one_slow_read_is_an_accident_two_are_a_distance(library):
    distance = Distance()
    assert [read(library, distance, value, ALWAYS) for value in (1, 2)] == [0, 1]
    distance.ticks[:] = [0, 0, 0]
    assert read(library, distance, 3, NEVER) == 0


def test_a_line_that_has_not_changed_says_nothing(library):
    distance = Distance()
    assert [read(library, distance, 7, ALWAYS) for _ in range(5)] == [0] * 5
    assert distance.turn == 1
