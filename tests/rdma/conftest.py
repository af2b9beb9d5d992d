"""The two virtual nodes of bed.sh, booted once for all tests. Needs Debian 12 on x86-64."""

import compileall
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import plans
import pytest

HERE = Path(__file__).resolve().parent
MPIEXEC = {
    "openmpi": "--host node1:{ppn},node2:{ppn} --bind-to none --mca mpi_yield_when_idle 1",
    "mpich": "-launcher ssh -launcher-exec /tools/ssh -hosts node1,node2 -ppn {ppn}",
}
SECONDS = 1500  # for one command: emulation is slow, and the host may be busy


class Bed:
    """Runs commands on the nodes. `out` is their /out."""

    def __init__(self, folder):
        self.folder, self.out = folder, folder / "out"

    def call(self, *arguments, code=0):
        done = subprocess.run(
            [HERE / "bed.sh", self.folder, *arguments],
            text=True,
            check=False,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            timeout=SECONDS + 120,
        )
        print(done.stdout[-8000:])
        for log in self.folder.glob("node?.log") if done.returncode else ():
            print(log.name, log.read_text(errors="replace")[-2000:])  # it locates a segfault
        assert code is None or done.returncode == code
        return done.stdout

    def run(self, command, code=0):
        """Run a shell command on node1; check its exit code and return its output."""
        return self.call("run", str(SECONDS), command, code=code)

    def launch_command(self, *program, mpi="openmpi", ppn=1, env=(), run_dir="/nfs4/run"):
        """Return the command that runs `program` on both nodes. env: arguments for env(1)."""
        python = Path(plans.python(mpi))
        by = [
            str(python.with_name("mpiexec")),
            *MPIEXEC[mpi].format(ppn=ppn).split(),
            "-n",
            str(2 * ppn),
            "env",
            f"PYTHONPATH={HERE.parent / 'support' / 'startup'}",
            *env,
        ]
        return shlex.join(
            map(
                str,
                [
                    python,
                    "-m",
                    "mpitrain",
                    "launch",
                    "-n",
                    2 * ppn,
                    "--run-dir",
                    run_dir,
                    "--by",
                    shlex.join(by),
                    *program,
                ],
            )
        )

    def launch(self, program, *arguments, **options):
        """Run a program of programs/ on both nodes; return its output."""
        return self.run(self.launch_command(HERE / "programs" / program, *arguments, **options))

    def on_both(self, program, *arguments, seconds=SECONDS):
        """Run a program of programs/ as a separate job on each node; return their output."""
        words = "timeout", "-s9", seconds, "env", f"PYTHONPATH={HERE.parent}/support/startup"
        words += plans.python("mpich"), HERE / "programs" / program, *arguments
        command = shlex.join(map(str, words))
        return self.run(f"ssh node2 {command} & {command} && wait $!")

    def server_copy(self, name):
        """Return a copy on the host of what the NFS server has on its disk under `name`."""
        self.run(f"tar -C /export -cf /out/{name}.tar {name}")
        subprocess.run(["tar", "-xf", f"{name}.tar"], cwd=self.out, check=True)
        return self.out / name


@pytest.fixture(scope="session")
def bed():
    compileall.compile_dir(plans.ROOT / "mpitrain", quiet=1)  # the nodes cannot cache bytecode
    nodes = Bed(plans.ROOT / "build" / "rdma")
    assert (nodes.folder / "release").exists(), "the nodes' packages are missing: `make rdma-test`"
    nodes.call("down")  # the nodes of a run that was killed
    shutil.rmtree(nodes.out, ignore_errors=True)
    folders = ["mpitrain", "jobs", "tests", *plans.ENVIRONMENTS.values()]
    try:
        nodes.call("up", sys.base_prefix, *(plans.ROOT / name for name in folders))
        yield nodes
    finally:
        nodes.call("down")
        (nodes.folder / "disk").unlink(missing_ok=True)


@pytest.fixture(scope="session", params=["openmpi", pytest.param("mpich", marks=pytest.mark.rare)])
def shared_launch(request, bed):
    """The output of three programs on 2 x 2 ranks. A start takes most of their time."""
    # On a busy host a long read outlasts UCX's default of 1 s, and its packets are sent again.
    return bed.launch("in_turn.py", mpi=request.param, ppn=2, env=["UCX_RC_TIMEOUT=60s"])
