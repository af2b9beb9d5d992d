"""The emulated nodes have private temporary directories, and share those that are named."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from cluster.emulated import SCRIPT

MARK = """
import os, socket, sys, tempfile
name, *folders = sys.argv[1:]
for folder in tempfile.gettempdir(), *folders:
    with open(os.path.join(folder, name), "a+") as file:
        file.write(socket.gethostname()[-1])
        file.seek(0)
        print(file.read())
"""


@pytest.mark.parametrize("tmpdir", [None, ".", "checkout/tmp", "link"])
def test_nodes_share_only_the_checkout_and_the_named_directories(tmpdir):
    name = f"mtdirectories{os.getpid()}"
    environ = {key: value for key, value in os.environ.items() if key != "TMPDIR"}
    environ["MPITRAIN_CLUSTER"] = name

    def run(*words):
        command = [script, *words]
        return subprocess.check_output(command, env=environ, cwd=checkout, text=True, timeout=60)

    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        top = Path(folder)
        checkout, runs = top / "checkout", top / (tmpdir or ".") / "the runs"
        for part in ("checkout/tests/cluster", "checkout/tmp", "scratch", "venv"):
            (top / part).mkdir(parents=True)
        (top / "link").symlink_to(top / "scratch")
        (checkout / ".venv").symlink_to(top / "venv")
        runs.mkdir()
        script = shutil.copy(SCRIPT, checkout / "tests" / "cluster")
        if tmpdir:
            environ["TMPDIR"] = str(top / tmpdir)
        private, shared = ["/tmp", "/var/tmp", ".."], [checkout, ".venv", runs]
        mark = sys.executable, "-c", MARK, name, *private, *shared

        run("up", "2", checkout / ".venv", runs, sys.prefix, sys.base_prefix)
        try:
            run("exec", "1", *mark)
            writers = run("exec", "2", *mark).split()
        finally:
            run("down")

        assert list(map(set, writers)) == [{"2"}] * 4 + [{"1", "2"}] * 3
        assert (runs / name).read_text() == "12" and not Path("/tmp", name).exists()
