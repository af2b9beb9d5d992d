"""The watchdog reads the main thread's stack while C threads enter and leave Python."""

import shutil
import subprocess
import sys

import pytest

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
ctypes.CDLL(sys.argv[1]).start(callback)
end = time.monotonic() + 1
while time.monotonic() < end:
    assert place()[0]
os._exit(0)
"""


@pytest.mark.long
@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="the crash is Python 3.11's")
@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
def test_reading_the_stack_does_not_crash(tmp_path):
    library = tmp_path / "threads.so"
    build = ["cc", "-shared", "-fPIC", "-pthread", "-x", "c", "-", "-o", library]
    subprocess.run(build, input=LIBRARY, text=True, check=True, timeout=60)

    assert subprocess.run([sys.executable, "-c", PROGRAM, library], timeout=60).returncode == 0
