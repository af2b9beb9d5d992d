"""Decides where the ranks run, and how they are started there."""

import argparse
import os
import shlex
import shutil
from collections.abc import Sequence
from pathlib import Path

from mpitrain.cli.launcher import command, exclude, hosts
from mpitrain.cli.launcher.job import Job
from mpitrain.errors import UsageError
from mpitrain.runtime import launch


class Placement:
    """The nodes and the number of ranks of a launch. Raises UsageError for unusable options."""

    def __init__(self, options: argparse.Namespace, allocation: launch.Allocation) -> None:
        self._options, self._allocation = options, allocation
        slots = _slots(options)
        self.ranks = _ranks(options.ranks, sum(slots.values()) or allocation.tasks)
        self._hosts = hosts.fill(slots, self.ranks) if slots else {}
        self.has_remote_hosts = bool(self._hosts.keys() - {os.uname().nodename})

    def command(self, program: Sequence[str], wrapped: Sequence[str]) -> command.Command:
        """Return the command that starts the ranks of the next attempt.

        `wrapped` is `program` behind `mpitrain.start`, which mpiexec's ranks need for Slurm's
        variables and the terminal. The two differ only for a program after `--`.
        """
        options, allocation, ranks = self._options, self._allocation, self.ranks
        if options.by:
            return command.given(_launcher(options.by), program)
        library = command.find_mpi()
        srun = shutil.which("srun")
        only_srun = allocation.nodes > 1 or (allocation.nodes and library.vendor == command.CRAY)
        if only_srun and srun and options.mpi == "auto" and not self._hosts:
            nodes = _number("--nodes", options.nodes, "nodes") if options.nodes else None
            excluded = exclude.read(options.exclude)
            return command.slurm(srun, library, ranks, program, allocation, nodes, excluded)
        mpiexec = command.own_mpiexec(library, options.mpi)
        if allocation.job or os.isatty(0) or os.isatty(2):
            program = wrapped
        root = os.geteuid() == 0
        if self.has_remote_hosts or (self._hosts and (allocation.nodes > 1 or not allocation.here)):
            return command.on_hosts(mpiexec, library, self._hosts, program, root=root)
        return command.local(mpiexec, library, ranks, launch.cores(), program, root, allocation)

    def recover(self, job: Job) -> str:
        """Prepare for the attempt after the failed `job`; return why there can be none, or ''."""
        return ""

    def finish(self, run_dir: Path, job_id: str) -> None:
        """Clean up after the last attempt."""


def _slots(options: argparse.Namespace) -> dict[str, int]:
    """Return {host: slots} of -H or --hostfile, {} without them."""
    if options.hosts is None and options.hostfile is None:
        return {}
    names = ("hosts", "hostfile", "by", "nodes", "exclude")
    given = [f"--{name}" for name in names if getattr(options, name) is not None]
    if len(given) > 1:
        raise UsageError(f"{given[0]} and {given[1]} both say where the ranks run; give one")
    return hosts.read(options.hostfile) if options.hosts is None else hosts.parse(options.hosts)


def _ranks(text: str | None, default: int) -> int:
    text = str(default or "") if text is None else text
    if not text:
        raise UsageError("how many ranks? give -n RANKS")
    return _number("-n", text, "ranks")


def _number(option: str, text: str, what: str) -> int:
    if not text.isdigit() or int(text) < 1:
        raise UsageError(f"{option} {text}: give a number of {what} of at least 1")
    return int(text)


def _launcher(text: str) -> list[str]:
    """Return the words of --by; its first must be a program."""
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise UsageError(f"--by={text!r}: {str(error).lower()}") from None
    if not words or not shutil.which(words[0]):
        raise UsageError(f"--by={text!r}: no such program; give a launcher with all its options")
    return words
