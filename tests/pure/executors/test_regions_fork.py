"""A forked child gets the snapshot of a shared buffer, also where mremap() fails as in UCX 1.13."""

import shutil
import subprocess

import pytest
from plans import ROOT

PROGRAM = """
#include "regions.c"
#include <sys/wait.h>

void *mremap(void *old, size_t old_size, size_t size, int flags, ...) { return MAP_FAILED; }

static char *buffer;
static int written[2];

static void wait_for_parent(void) { char byte; read(written[0], &byte, 1); }

int main(void)
{
    int status;
    pthread_atfork(NULL, NULL, wait_for_parent); /* runs before the handler of regions.c */
    if (pipe(written) || mt_region_allocate(1 << 20, 0, (void **)&buffer)) return 1;
    buffer[0] = 7;
    if (fork() == 0) _exit(buffer[0]);
    buffer[0] = 8;
    write(written[1], "", 1);
    wait(&status);
    printf("child %d, parent %d", WEXITSTATUS(status), buffer[0]);
}
"""


@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
def test_a_child_does_not_see_what_the_parent_writes_after_the_fork(tmp_path):
    program = tmp_path / "fork"
    build = ["cc", "-D_GNU_SOURCE", "-pthread", "-I", ROOT / "native", "-xc", "-", "-o", program]
    subprocess.run(build, input=PROGRAM, text=True, check=True, timeout=60)

    assert subprocess.check_output([program], text=True, timeout=60) == "child 7, parent 8"
