"""What a further node costs the NFS server at a start, with and without `--stage-env`.

node1 reads the server's disk directly, so the server's counters show node2 alone.
"""

import compileall
import importlib.metadata
import os
import re
import shutil
import sys
import venv

import plans
import pytest
from small_venv import PACKAGES

INSTALLED = ("torch", "numpy", "mpi4py", "mpich", "typing_extensions", "sympy", "mpmath")
UNUSED = re.compile(r"/(include|tests?|share)/|torch/bin/(?!torch_shm)")  # /tmp has 1 GB there
LOCAL = "/tmp"  # of the virtual nodes, in their memory
LAUNCH = (
    "cd /tmp; HYDRA_LAUNCHER_EXEC=/tools/ssh /export/start/env/bin/python -m mpitrain launch "
    "-H node1,node2 --run-dir /export/start/started {} /export/start/imports.py"
)


def install(folder):
    """Create a venv with the packages that a start needs, none of them editable."""
    venv.create(folder, symlinks=True)
    for package in INSTALLED:
        for file in importlib.metadata.files(package):
            name = os.path.relpath(file.locate(), sys.prefix)
            if not UNUSED.search(f"/{name}") and file.suffix != ".pyc":
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(file.locate(), folder / name)
    shutil.copytree(plans.ROOT / "mpitrain", folder / PACKAGES / "mpitrain")
    compileall.compile_dir(folder / PACKAGES, quiet=2)


def count_calls(bed, options):
    """Return the calls that reach the server during a launch with cold caches, and its output."""
    bed.run("ssh root@node2 'echo 3 > /proc/sys/vm/drop_caches'")
    counter = "grep ^rpc /proc/net/rpc/nfsd"
    output = bed.run(f"{counter}; {LAUNCH.format(options)} && {counter}")
    before, after = map(int, re.findall(r"(?m)^rpc (\d+)", output))
    return after - before, output


@pytest.mark.rare  # 15 minutes of emulation; CI tests the option, but does not count NFS calls
def test_a_further_node_costs_the_server_a_tenth_and_restarts_from_its_copy(bed, tmp_path):
    install(tmp_path / "env")
    shutil.copy(plans.ROOT / "tests" / "rdma" / "programs" / "imports.py", tmp_path)
    shutil.make_archive(bed.out / "env", "tar", tmp_path)
    bed.run("mkdir /export/start && tar -xf /out/env.tar -C /export/start")
    bed.run("ssh root@node2 mount --bind /nfs4 /export")

    plain, _ = count_calls(bed, "")
    staged, _ = count_calls(bed, f"--stage-env {LOCAL}")
    restarted, output = count_calls(bed, f"--stage-env {LOCAL} --max-restarts 1")
    remove = f"rm -r {LOCAL}/mpitrain-env-*"
    bed.run(f"{remove}; ssh root@node2 '{remove}; umount /export'")

    print(f"NFS calls of node2: {plain} plain, {staged} staged, {restarted} with a restart")
    assert staged * 10 <= plain
    assert output.count(f"attempt 1: 2.0 by {LOCAL}/mpitrain-env-") == 2
