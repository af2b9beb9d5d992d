"""The watchdog reads the main thread's stack while threads move between C and Python."""

import faulthandler
import os
import shutil
import subprocess
import sys

import pytest

from mpitrain.executors.watchdog.place import Place

LIBRARY = """
#include <pthread.h>
static void *loop(void *callback) { for (;;) ((void (*)(void))callback)(); }
void start(void *callback) {
    pthread_t thread;
    for (int i = 0; i < 4; i++) pthread_create(&thread, 0, loop, callback);
}
"""
PROGRAM = """
import ctypes, os, sys, time
from mpitrain.executors.watchdog.place import Place

place, callback = Place(), ctypes.CFUNCTYPE(None)(lambda: None)
place()
ctypes.CDLL(sys.argv[1]).start(callback)
end = time.monotonic() + 1
while time.monotonic() < end:
    assert place()[0]
os._exit(0)
"""
RETURNS_TO_C = """
import mmap
from concurrent.futures import ThreadPoolExecutor
from mpitrain.executors.watchdog.place import Place

def allocate(size):
    memory = mmap.mmap(-1, size)  # releases the GIL when it is freed, as a tensor does
    memory.write(bytes(size))

place = Place()
places = ThreadPoolExecutor().submit(lambda: {place()[0] for _ in range(500)})
while not places.done():
    list(map(allocate, [1 << 18] * 10))
assert any(places.result())
"""


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
def test_reading_the_stack_does_not_crash(tmp_path):
    library = tmp_path / "threads.so"
    build = ["cc", "-shared", "-fPIC", "-pthread", "-x", "c", "-", "-o", library]
    subprocess.run(build, input=LIBRARY, text=True, check=True, timeout=60)

    assert subprocess.run([sys.executable, "-c", PROGRAM, library], timeout=60).returncode == 0


def test_the_stack_is_read_while_a_function_returns_to_c():
    assert subprocess.run([sys.executable, "-c", RETURNS_TO_C], timeout=60).returncode == 0


def test_the_last_place_stays_if_the_dump_ends_at_a_thread_that_exits(monkeypatch):
    place = Place()
    before = place()
    monkeypatch.setattr(
        faulthandler, "dump_traceback", lambda file: os.write(file, b"<freed thread state>\n")
    )

    assert place() == before and before[0]
    place.close()
