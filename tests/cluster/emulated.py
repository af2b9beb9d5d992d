"""The emulated cluster, as Python sees it: up, shaped, a program launched on its nodes, down.

    with Cluster(2) as cluster:
        cluster.shape("1gbit", 50)
        text = cluster.launch((2, 2), "verbs.py")   # ranks per node; what rank 0 printed

Root only; the packages are those of install.sh. Everything is removed at the end.
"""

import json
import os
import signal
import statistics
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
SCRIPT = HERE / "cluster.sh"
SEGMENT_BYTES = 1448  # of a full TCP segment at an MTU of 1500


class Cluster:
    """So many nodes, for as long as the block lasts. name: two clusters may be up side by side.

    Each node has its own /tmp and $TMPDIR. `shared` lists the directories below them that stand
    for the shared file system. The checkout, the home and this Python's modules are always shared.
    """

    def __init__(self, nodes, name=None, shared=()):
        self.nodes = nodes
        always = ROOT, Path.home(), sys.prefix, sys.base_prefix, *sys.path
        self.shared = [*shared, *filter(os.path.isdir, always)]
        self.name = name or f"mt{os.getpid()}"
        self.mpi = _library()

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the block is left
        remove_orphans()
        self._script("up", self.nodes, *self.shared)
        return self

    def __exit__(self, *_):
        self._script("down")

    def shape(self, rate, delay_us=0, bucket=""):
        """Limit every node's way out to `rate` (tc's words, or none) and delay it."""
        self._script("shape", rate, delay_us, bucket)

    def sent(self, node):
        """Return the bytes that node (from 1) has sent so far, by the counter of its interface."""
        return int(self._script("exec", node, "cat", "/sys/class/net/eth0/statistics/tx_bytes"))

    def sent_once(self, node):
        """Return `sent` without what TCP retransmitted, as it does when a busy peer acks late."""
        lines = self._script("exec", node, "grep", "^Tcp:", "/proc/net/snmp").splitlines()
        counters = dict(zip(*map(str.split, lines), strict=True))
        return self.sent(node) - SEGMENT_BYTES * int(counters["RetransSegs"])

    def launch(self, layout, program, *words, timeout=300, variables=None):
        """Run tests/cluster/programs/`program` with layout[k] ranks on node k+1; return its output.

        Raises AssertionError with all output if it fails, or lasts longer than `timeout` seconds.
        """
        hosts = ",".join(f"node{node}:{ranks}" for node, ranks in enumerate(layout, 1))
        if self.mpi == "openmpi":
            how = [
                "--host",
                hosts,
                "--map-by",
                "slot",
                "--bind-to",
                "none",
                "--prtemca",
                "plm_ssh_agent",
                str(HERE / "agent"),
            ]
        else:
            how = ["-launcher", "ssh", "-launcher-exec", str(HERE / "agent"), "-hosts", hosts]
        command = [
            str(SCRIPT),
            "exec",
            "1",
            "timeout",
            "-k",
            "5",
            str(timeout),
            str(Path(sys.executable).with_name("mpiexec")),
            *how,
            "-n",
            str(sum(layout)),
            sys.executable,
            "-m",
            "mpi4py",
            str(HERE / "programs" / program),
            *map(str, words),
        ]
        done = subprocess.run(
            command,
            env=self._environment(variables),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout + 30,
            check=False,
        )
        assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def tune(self, layout, table, pairs, *words):
        """Have `mpitrain tune` write `table`; return the variables to use it. pairs 0: nothing."""
        if not pairs:
            return {}
        self.launch(layout, "tune.py", "--output", table, "--pairs", pairs, *words, timeout=900)
        return {"MPITRAIN_TABLE": str(table)}

    def _environment(self, variables):
        environment = {
            **os.environ,
            "OMP_NUM_THREADS": "1",
            "MPITRAIN_CLUSTER": self.name,
            "PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])),
        }
        if self.mpi == "openmpi":
            environment |= {
                "OMPI_ALLOW_RUN_AS_ROOT": "1",
                "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
                "OMPI_MCA_btl": "self,sm,tcp",
                "OMPI_MCA_osc": "^ucx",
                "OMPI_MCA_btl_tcp_if_include": "eth0",
                "OMPI_MCA_mpi_yield_when_idle": "1",
            }
            # a policy of oversubscribing puts all ranks on the first node
            environment.pop("PRTE_MCA_rmaps_default_mapping_policy", None)
        return environment | (variables or {})

    def _script(self, *words):
        return script(self.name, *words)


def medians(text):
    """Return {algorithm: the median of its seconds} of what all_reduce.py printed."""
    return {name: statistics.median(values) for name, values in seconds_of(text).items()}


def seconds_of(text):
    """Return {algorithm: [seconds]} of what all_reduce.py printed, beside what the MPI may say."""
    return json.loads(next(line for line in text.splitlines() if line.startswith("{")))


def script(name, *words):
    """Run cluster.sh for the cluster `name`; return what it printed."""
    done = subprocess.run(
        [str(SCRIPT), *map(str, words)],
        capture_output=True,
        text=True,
        env={**os.environ, "MPITRAIN_CLUSTER": name},
        stdin=subprocess.DEVNULL,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(f"cluster.sh {' '.join(map(str, words))}: {done.stderr}")
    return done.stdout


def remove_orphans():
    """Take down the clusters of processes that were killed: their names end in a process id."""
    for home in Path(os.environ.get("TMPDIR", "/tmp")).glob("mpitrain-cluster-mt*"):
        name = home.name.removeprefix("mpitrain-cluster-")
        if name[2:].isdigit() and not _lives(name[2:]):
            script(name, "down")


def _lives(process):
    """Say whether a process lives; one that nobody has waited for has no command line any more."""
    try:
        return bool(Path("/proc", process, "cmdline").read_bytes())
    except OSError:
        return False


def _library():
    """Return openmpi or mpich: which MPI this environment's mpi4py loads."""
    code = "from mpi4py import MPI; print(MPI.Get_library_version())"
    done = subprocess.run(
        [sys.executable, "-c", "import mpi4py; mpi4py.rc.initialize = False; " + code],
        capture_output=True,
        text=True,
        check=True,
    )
    return "openmpi" if "Open MPI" in done.stdout else "mpich"
