"""Keeps track of which nodes of a Slurm allocation are usable, and which of them train.

With `sbatch --no-kill`, Slurm takes a failed node out of the job and never returns it. The job's
variables still list it, and an srun that asks for it fails or waits for ever; only squeue knows.
"""

import contextlib
import subprocess
from collections.abc import Callable, Sequence
from functools import partial

from mpitrain import config
from mpitrain.cli.launcher import exclude, layout, remote
from mpitrain.cli.launcher.command import EXPORT
from mpitrain.cli.launcher.layout import NodeLayout, NodeRequest
from mpitrain.cli.launcher.limit import ASK_SECONDS
from mpitrain.cli.launcher.output import say
from mpitrain.errors import UsageError
from mpitrain.runtime import launch

TAKEN_OUT = "Slurm reports a node failure"
# srun would take these from the job, but they describe the ranks and not one task per node.
OF_THE_RANKS = ["SLURM_GPUS", "SLURM_NTASKS_PER_", "SLURM_HOSTFILE", "SLURM_DISTRIBUTION"]
OF_THE_RANKS += ["SLURM_CPU_BIND", "SLURM_STDOUTMODE", "SRUN_OUTPUT"]


class SlurmNodes:
    """The nodes of a job. Raises UsageError for an unusable exclude file."""

    def __init__(self, allocation: launch.Allocation, exclude_file: str | None) -> None:
        self.all = layout.expand(allocation.nodelist)
        self.batch_host = allocation.node
        self.lost: set[str] = set()
        self.is_ending = False  # the job is being cancelled or requeued
        self._exclude_file = exclude_file
        self._excluded = exclude.read_expanded(exclude_file)

    def reachable(self) -> list[str]:
        return [node for node in self.all if node not in self.lost]

    def usable(self) -> list[str]:
        return [node for node in self.reachable() if node not in self._excluded]

    def choose(self, request: NodeRequest, previous: Sequence[str] = ()) -> NodeLayout | None:
        return layout.choose(request, self.usable(), previous, self.batch_host)

    def is_ordered(self, nodes: Sequence[str]) -> bool:
        """Return whether Slurm would number the ranks of `nodes` in this order by itself."""
        wanted = set(nodes)
        return list(nodes) == [node for node in self.all if node in wanted]

    def refresh(self) -> list[str]:
        """Read the exclude file and ask Slurm again; return the reachable nodes."""
        try:
            self._excluded = exclude.read_expanded(self._exclude_file)
        except UsageError as error:
            say(str(error))
        state, nodes = _ask_squeue()
        self.is_ending = state in ("COMPLETING", "PENDING", "CANCELLED", "TIMEOUT", "NODE_FAIL")
        if state == "RUNNING" and nodes.intersection(self.all):
            gone = [node for node in self.all if node not in nodes]
            self.leave_out(gone, TAKEN_OUT)
        return [] if self.is_ending else self.reachable()

    def leave_out(self, nodes: Sequence[str], reason: str) -> None:
        """Use `nodes` no more, and add them to the exclude file."""
        named = set(nodes)
        nodes = [node for node in self.reachable() if node in named]
        if not nodes:
            return
        self.lost.update(nodes)
        say(f"leaving out {layout.abbreviate(nodes)}: {reason}")
        new = [node for node in nodes if node not in self._excluded]
        if self._exclude_file and new:
            try:
                exclude.append(self._exclude_file, new)
            except OSError as error:
                say(f"--exclude={self._exclude_file!r} cannot be written: {error.strerror}")

    def with_control(self, nodes: Sequence[str]) -> list[str]:
        """Return `nodes` and one that probably works: if it is silent too, Slurm is at fault."""
        named = set(nodes)
        others = sorted(self.reachable(), key=lambda node: (node != self.batch_host, node in named))
        return list(dict.fromkeys([*nodes, *others[:1]]))

    def run(
        self,
        srun: str,
        program: Sequence[str],
        nodes: Sequence[str],
        limits: remote.Limits,
        interrupted: Callable[[], bool],
    ) -> remote.Result:
        """Run `program` once on each of `nodes`."""
        return remote.run(nodes, partial(_step, srun, program), limits, interrupted, self.refresh)


def _step(srun: str, program: Sequence[str], nodes: Sequence[str]) -> remote.JobStep:
    """Return the step that runs `program` once on each of `nodes`, beside any other step."""
    argv = [srun, "--job-name=mpitrain-cleanup", f"--nodes={len(nodes)}", f"--ntasks={len(nodes)}"]
    argv += ["--ntasks-per-node=1", f"--nodelist={','.join(nodes)}", "--mem=0", "--mpi=none"]
    # Slingshot has network resources for only a few steps on a node.
    argv += [EXPORT, "--gres=none", "--network=no_vni"]
    argv += ["--kill-on-bad-exit=0", "--wait=0", *remote.announced(program, "$SLURMD_NODENAME")]
    environ = config.child_environment(OF_THE_RANKS, SLURM_OVERLAP="1")
    return remote.JobStep(argv, environ, {node: node for node in nodes})


def _ask_squeue() -> tuple[str, set[str]]:
    """Return the job's state and nodes; no state if Slurm does not answer."""
    argv = ["squeue", "--noheader", "--format=%T %N", f"--jobs={launch.batch_job()[1]}"]
    with contextlib.suppress(OSError, subprocess.SubprocessError, UsageError):
        answer = subprocess.run(
            argv,
            check=True,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=ASK_SECONDS,
            stdin=subprocess.DEVNULL,
            start_new_session=True,
            env=config.child_environment(["SQUEUE_"]),
        ).stdout
        rows = [line.partition(" ") for line in answer.splitlines()]  # several if heterogeneous
        if rows:
            return rows[0][0], {node for _, _, hostlist in rows for node in layout.expand(hostlist)}
    return "", set()
