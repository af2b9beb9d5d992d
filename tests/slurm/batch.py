"""The Slurm on the emulated nodes, as Python sees it: submit, look, wait, hurt.

    with Slurm(cluster) as slurm:
        job = slurm.submit(folder, steps=60)
        job.wait("COMPLETED")

What a Job is: see `job`.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

from slurm.job import HERE, ROOT, Job, environment, submit_all, wait_for

SCRIPT = HERE / "slurm.sh"
SWITCH = ROOT / "tests" / "cluster" / "cluster.sh"


class Slurm:
    """A Slurm on the nodes of a Cluster, for as long as the block lasts."""

    def __init__(self, cluster, topology=""):
        self.cluster, self.topology = cluster, topology
        self.environment = {**environment(), "MPITRAIN_CLUSTER": cluster.name}
        home = Path(os.environ.get("TMPDIR", "/tmp"), f"mpitrain-cluster-{cluster.name}")
        self.logs = home / "slurm" / "log"

    def __enter__(self):
        self._script("up", self.cluster.nodes, self.topology)
        return self

    def __exit__(self, *_):
        self._script("down")

    def run(self, *words, **options):
        """Run a command on node1; return its output."""
        return self._script("run", *words, **options)

    def submit(self, *arguments, **options):
        """Submit train_text as a user does; return the Job. Arguments: see `submit_all`."""
        (job,) = self.submit_all(*arguments, **options)
        return job

    def submit_all(self, *arguments, **options):
        """Return the Jobs, several of a chain."""
        return submit_all(self, *arguments, **options)

    def tasks(self, job):
        """Return {task: Job} of those tasks of an array that have a job of their own."""
        told = self.run("scontrol", "show", "job", job.number)
        found = re.findall(r"^JobId=(\d+) ArrayJobId=\d+ ArrayTaskId=(\d+)\s", told, re.MULTILINE)
        return {int(task): Job(self, int(number), job.folder, job.name) for number, task in found}

    def ask(self, node, job, verb, *options):
        """Run `mpitrain jobs` on a node; return what it prints."""
        return self._switch(
            "exec", node, sys.executable, "-m", "mpitrain", "jobs", verb, job.out, *options
        )

    def lose(self, node):
        """Cut the node's cable, so that nobody hears the rest, and end all that runs on it."""
        self._switch("link", node, "down")
        self._switch("kill", node)

    def find(self, node):
        """Plug the cable in, start the node's slurmd, and wait until Slurm has it back."""
        self._switch("link", node, "up")
        self._script("revive", node)
        wait_for(  # asked about one node, sinfo may count the CPUs of a job that has ended
            lambda: "State=IDLE " in self.run("scontrol", "show", "node", f"node{node}"),
            f"node{node} to come back",
            lambda: self.run("scontrol", "show", "node", f"node{node}") + self.run("squeue"),
        )

    def files(self, node, directory):
        """Return the paths below a directory of the node's /dev/shm, which may be missing."""
        found = self._switch(
            "exec", node, "find", "/dev/shm", "-path", f"{directory}/*", "-type", "f"
        )
        return found.splitlines()

    def deafen(self, node):
        """Drop what arrives at the node, except Slurm's own messages."""
        for rule in (
            ["-p", "tcp", "--sport", "6817:6818", "-j", "ACCEPT"],
            ["-p", "tcp", "--dport", "6817:6818", "-j", "ACCEPT"],
            ["-i", "eth0", "-j", "DROP"],
        ):
            self._switch("exec", node, "iptables-legacy", "-A", "INPUT", *rule)

    def heal(self, node):
        """Let everything arrive again."""
        self._switch("exec", node, "iptables-legacy", "-F", "INPUT")

    def slow(self, node, rate):
        """Limit one node's way out to `rate`, in tc's words."""
        self._switch(
            "exec",
            node,
            "tc",
            "qdisc",
            "add",
            "dev",
            "eth0",
            "root",
            "tbf",
            "rate",
            rate,
            "burst",
            "256kb",
            "latency",
            "20ms",
        )

    def _switch(self, *words):
        return subprocess.run(
            [str(SWITCH), *map(str, words)],
            env=self.environment,
            check=True,
            capture_output=True,
            text=True,
            stdin=subprocess.DEVNULL,
        ).stdout

    def _script(self, *words, **options):
        done = subprocess.run(
            [str(SCRIPT), *map(str, words)],
            capture_output=True,
            text=True,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            check=False,
            **options,
        )
        if done.returncode:
            raise RuntimeError(f"slurm.sh {' '.join(map(str, words))}: {done.stdout}{done.stderr}")
        return done.stdout
