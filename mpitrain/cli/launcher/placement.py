"""Decides where the ranks run and how they are started there, also after a failed attempt."""

import argparse
import os
import shlex
import shutil
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from mpitrain import config
from mpitrain.cli.launcher import command, exclude, hosts, node_cleanup, remote, slurm_nodes
from mpitrain.cli.launcher.command import Command
from mpitrain.cli.launcher.job import Job
from mpitrain.cli.launcher.layout import NodeLayout, NodeRequest, abbreviate, describe_change
from mpitrain.cli.launcher.output import say
from mpitrain.cli.launcher.slurm_nodes import SlurmNodes
from mpitrain.cli.launcher.stage_env import step as stage_env
from mpitrain.errors import UsageError
from mpitrain.runtime import cleanup, launch, records

RECOVERY = remote.Limits(silent=10.0, running=30.0)  # Slurm's default MessageTimeout is 10 s
FINISH = remote.Limits(silent=5.0, running=10.0)  # the job's time limit may be near


class Placement:
    """The nodes and the number of ranks of a launch. Raises UsageError for unusable options."""

    def __init__(self, options: argparse.Namespace, allocation: launch.Allocation) -> None:
        self._options, self._allocation = options, allocation
        slots = _slots(options)
        _check_node_options(options, allocation)
        self._srun = "" if slots else _srun(options, allocation)
        self._nodes: SlurmNodes | None = None  # if lost nodes are replaced
        self._copy: Path | None = None  # of the Python environment, on each node
        self.obstacle = ""  # why not even the first attempt can start
        if self._srun and allocation.nodelist and options.max_restarts:
            self._nodes = SlurmNodes(allocation, options.exclude)
            self._request = _request(options, allocation, len(self._nodes.usable()))
            self._layout = self._first_layout(self._nodes)
            self.ranks = self._layout.ranks
        elif options.spare_nodes or options.min_nodes:
            self.ranks = _request(options, allocation, allocation.nodes).ranks
        else:
            self.ranks = _ranks(options.ranks, sum(slots.values()) or allocation.tasks)
        self._hosts = hosts.fill(slots, self.ranks) if slots else {}
        self.has_remote_hosts = bool(self._hosts.keys() - {os.uname().nodename})

    def command(self, program: Sequence[str], wrapped: Sequence[str]) -> Command:
        """Return the command that starts the ranks of the next attempt.

        `wrapped` is `program` behind `mpitrain.start`, which mpiexec's ranks need for Slurm's
        variables and the terminal. The two differ only for a program after `--`.
        """
        if self._copy:
            program = wrapped = stage_env.from_copy(self._copy, wrapped)
        return self._command(program, wrapped)

    def stage_environment(self, interrupted: Callable[[], bool]) -> None:
        """Copy the Python environment to the nodes, for all later commands. May set `obstacle`."""
        self._copy = stage_env.stage(self._options.stage_env, self._staging_step, interrupted)
        if self._nodes and not self._copy and not interrupted():  # a node may have been lost
            self._layout = self._first_layout(self._nodes)
            self.ranks = self._layout.ranks

    def _staging_step(self, program: Sequence[str]) -> remote.JobStep:
        """Return the step that runs an MPI program on every node that may get a rank."""
        if self._srun and self._allocation.nodelist:
            names = (self._nodes or SlurmNodes(self._allocation, self._options.exclude)).usable()
            one_each = NodeLayout(tuple(names), len(names))
            chosen = command.slurm_on(
                self._srun, command.find_mpi(), one_each, program, self._allocation, True
            )
            return _step(chosen, {}, without=slurm_nodes.OF_THE_RANKS)
        if self.has_remote_hosts:
            return _step(self._once_on_hosts(program, list(self._hosts)), {})
        return _step(self._command(program, program), {})  # only that launcher knows the nodes

    def _command(self, program: Sequence[str], wrapped: Sequence[str]) -> Command:
        options, allocation, ranks = self._options, self._allocation, self.ranks
        if options.by:
            return command.given(_launcher(options.by), program)
        library, srun = command.find_mpi(), self._srun
        if self._nodes:
            is_ordered = self._nodes.is_ordered(self._layout.nodes)
            return command.slurm_on(srun, library, self._layout, program, allocation, is_ordered)
        if srun:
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

    def lost_nodes(self) -> set[str]:
        """Return the nodes that have been left out so far."""
        return set(self._nodes.lost) if self._nodes else set()

    def recover(self, job: Job, interrupted: Callable[[], bool]) -> str:
        """Prepare for the attempt after the failed `job`; return why there can be none, or ''."""
        ranks = _ranks_by_host(job)
        cleaner = node_cleanup.command_line(str(job.run_dir), job.id, "", ranks)
        program = stage_env.from_copy(self._copy, cleaner)
        if self._nodes:
            self._nodes.leave_out(list(job.lost_nodes), slurm_nodes.TAKEN_OUT)
            return self._replace_nodes(self._nodes, program, interrupted)
        names, result = self._run_on_hosts(program, list(ranks), RECOVERY, interrupted)
        problems = _problems(names, result)
        # A launcher of --by may have chosen other hosts this time.
        if not problems or (result.succeeded and not any(result.codes.values())):
            return ""
        text = "; ".join(f"{abbreviate(found)}: {problem}" for problem, found in problems.items())
        if len(names) > 1 and not result.started:  # Open MPI waits for all before it starts any
            text += "; at least one of these hosts cannot be reached"
        return f"{text} ({result.message})" if result.message else text

    def finish(self, run_dir: Path, job_id: str, failed: Job | None) -> None:
        """Remove the job's snapshots from all nodes, and what the `failed` last attempt left."""
        has_snapshots = bool(cleanup.snapshot_roots(run_dir, job_id))
        if has_snapshots:
            cleanup.remove_snapshots(run_dir, job_id)
        elif failed is None:
            return
        ranks = _ranks_by_host(failed) if failed else {}
        program = node_cleanup.command_line(
            str(run_dir), failed.id if failed else "", job_id if has_snapshots else "", ranks
        )
        if self._srun and self._allocation.nodelist:
            nodes = self._nodes or SlurmNodes(self._allocation, None)
            names = nodes.refresh()
            result = nodes.run(self._srun, program, names, FINISH, lambda: False)
            names = [name for name in names if name not in nodes.lost]
        else:
            used = _hosts_of(records.processes(run_dir))
            names, result = self._run_on_hosts(program, list(used), FINISH, lambda: False)
        if has_snapshots:
            for problem, found in _problems(names, result).items():
                say(f"snapshots may be left on {abbreviate(found)}: {problem}")

    def _first_layout(self, nodes: SlurmNodes) -> NodeLayout:
        """Choose the nodes of the first attempt. If there are too few, set `obstacle`."""
        request = self._request
        if not self._options.print:
            nodes.refresh()  # a node may have been lost since the job began
        layout = nodes.choose(request)
        if layout is None:
            self.obstacle = _shortage(request, nodes)
            return NodeLayout(tuple(nodes.all[: request.nodes]), request.ranks)
        if len(layout.nodes) < request.nodes:
            say(
                f"only {len(layout.nodes)} of {request.nodes} nodes are usable: starting with "
                f"{layout.ranks} ranks instead of {request.ranks}"
            )
        chosen = set(layout.nodes)
        if spares := [node for node in nodes.usable() if node not in chosen]:
            say(f"{layout.ranks} ranks on {abbreviate(layout.nodes)}; spare: {abbreviate(spares)}")
        return layout

    def _replace_nodes(
        self, nodes: SlurmNodes, program: Sequence[str], interrupted: Callable[[], bool]
    ) -> str:
        """Run `program` on the old nodes and on each spare that is needed, until enough answer."""
        old, asked = self._layout, set[str]()
        nodes.refresh()
        while not (nodes.is_ending or interrupted()):
            new = nodes.choose(self._request, old.nodes)
            needed = {*old.nodes, *(new.nodes if new else ())} - asked
            names = [node for node in nodes.reachable() if node in needed]
            if not names:
                if new is None:
                    return _shortage(self._request, nodes)
                if change := describe_change(old, new, len(nodes.usable()) - len(new.nodes)):
                    say(change)
                self._layout, self.ranks = new, new.ranks
                return ""
            asked.update(names)
            result = nodes.run(
                self._srun, program, nodes.with_control(names), RECOVERY, interrupted
            )
            if nodes.is_ending or interrupted():
                break
            if set(result.codes.values()) & {0, node_cleanup.UNKILLABLE}:
                for problem, found in _problems(names, result).items():
                    nodes.leave_out(found, problem)
            else:  # the fault is in the step or in Slurm, and says nothing about a node
                say(f"the nodes could not be checked: {result.message or 'no answer from srun'}")
        return "Slurm is ending the job; to survive the loss of a node it needs sbatch --no-kill"

    def _run_on_hosts(
        self,
        program: Sequence[str],
        used: list[str],
        limits: remote.Limits,
        interrupted: Callable[[], bool],
    ) -> tuple[list[str], remote.Result]:
        """Run `program` on the hosts of -H, or else as the ranks were started on the hosts `used`.

        Returns the hosts that should have answered, and the result.
        """
        if self.has_remote_hosts:
            names, make_step = list(self._hosts), partial(self._step_on_hosts, program)
            return names, remote.run(names, make_step, limits, interrupted, lambda: names)
        if not set(used) - {os.uname().nodename}:
            return [], remote.NOTHING
        announced = remote.announced(program, "$(uname -n)")
        step = _step(self._command(announced, announced), {name: name for name in used})
        return used, remote.run(used, lambda _: step, limits, interrupted)

    def _step_on_hosts(self, program: Sequence[str], names: Sequence[str]) -> remote.JobStep:
        announced = remote.announced(program, "${OMPI_COMM_WORLD_RANK:-$PMI_RANK}")
        chosen = self._once_on_hosts(announced, names)
        return _step(chosen, {str(rank): name for rank, name in enumerate(names)})

    def _once_on_hosts(self, program: Sequence[str], names: Sequence[str]) -> Command:
        library = command.find_mpi()
        mpiexec = command.own_mpiexec(library, self._options.mpi)
        one_each = dict.fromkeys(names, 1)
        return command.on_hosts(mpiexec, library, one_each, program, root=os.geteuid() == 0)


def _step(chosen: Command, nodes: dict[str, str], without: Sequence[str] = ()) -> remote.JobStep:
    inherited = config.child_environment(without)
    environ = launch.rank_environment(chosen.settings | {"SLURM_OVERLAP": "1"}, inherited)
    return remote.JobStep(chosen.words(environ), environ, nodes, chosen.is_open_mpi)


def _problems(names: Sequence[str], result: remote.Result) -> dict[str, list[str]]:
    """Return the nodes on which the cleanup has not succeeded, by what went wrong."""
    found: dict[str, list[str]] = {}
    for name in names:
        code = result.codes.get(name)
        if code is None:
            problem = "the cleanup did not finish" if name in result.started else "no answer"
        elif code == node_cleanup.UNKILLABLE:
            problem = "the old ranks cannot be killed"
        else:
            problem = f"the cleanup failed with exit code {code}"
        if code != 0:
            found.setdefault(problem, []).append(name)
    return found


def _shortage(request: NodeRequest, nodes: SlurmNodes) -> str:
    usable = len(nodes.usable())
    remedy = "more spare nodes" + (", or a lower --min-nodes" if usable else "")
    return (
        f"{request.min_nodes} nodes are needed, and {usable} of the job's {len(nodes.all)} can be "
        f"used; to continue in such a case, give {remedy}"
    )


def _ranks_by_host(job: Job) -> dict[str, range]:
    found = _hosts_of({r: p for r, p in job.records.processes.items() if r < job.size})
    return {host: range(min(ranks), max(ranks) + 1) for host, ranks in found.items()}


def _hosts_of(processes: dict[int, records.Process]) -> dict[str, list[int]]:
    """Return the ranks by host. Others may be able to write the records."""
    found: dict[str, list[int]] = {}
    for rank, process in sorted(processes.items()):
        if isinstance(process.host, str) and exclude.NODE.fullmatch(process.host[:256]):
            found.setdefault(process.host[:256], []).append(rank)
    return found


def _srun(options: argparse.Namespace, allocation: launch.Allocation) -> str:
    """Return the path of srun if it is to start the ranks, else ''."""
    if options.by or options.mpi != "auto" or not allocation.nodes:
        return ""
    if allocation.nodes == 1 and command.find_mpi().vendor != command.CRAY:
        return ""
    return shutil.which("srun") or ""


def _check_node_options(options: argparse.Namespace, allocation: launch.Allocation) -> None:
    for flag, value in (("--spare-nodes", options.spare_nodes), ("--min-nodes", options.min_nodes)):
        if value is None:
            continue
        others = {"--by": options.by, "-H": options.hosts, "--hostfile": options.hostfile}
        others["--mpi"] = None if options.mpi == "auto" else options.mpi
        if other := next((name for name, given in others.items() if given is not None), None):
            raise UsageError(
                f"{flag} needs the launcher's own srun, which {other} replaces; leave one out"
            )
        if not allocation.job:
            raise UsageError(
                f"{flag} needs a Slurm job; submit one with --no-kill, or leave it out"
            )
        if not options.max_restarts:
            raise UsageError(f"{flag} has no effect without restarts; add --max-restarts N")
        if allocation.nodes > 1 and not shutil.which("srun"):
            raise UsageError(f"{flag} needs srun, which is not on PATH; add it, or leave it out")


def _request(
    options: argparse.Namespace, allocation: launch.Allocation, usable: int
) -> NodeRequest:
    """Return what the options ask of a Slurm job in which `usable` nodes are not excluded."""
    total, spares = allocation.nodes, options.spare_nodes
    if spares is not None and not (spares.isdecimal() and int(spares) < total):
        raise UsageError(
            f"--spare-nodes {spares}: the job has {total} nodes; give a number from 0 to "
            f"{total - 1}, or allocate more nodes"
        )
    nodes = total - int(spares or 0)
    if spares is None and options.min_nodes is None:
        nodes = max(usable, 1)
    if options.nodes is not None:
        nodes = _number("--nodes", options.nodes, "nodes")
    if nodes + int(spares or 0) > total:
        flags = f"--nodes {nodes}" + (f" with --spare-nodes {spares}" if spares else "")
        raise UsageError(f"{flags}: the job has only {total} nodes; give fewer, or allocate more")
    per_node = allocation.tasks_per_node
    ranks = _ranks(options.ranks, per_node * nodes or allocation.tasks * nodes // total)
    nodes = min(nodes, ranks)
    if options.min_nodes is None:
        return NodeRequest(ranks, nodes, nodes)
    minimum = _number("--min-nodes", options.min_nodes, "nodes")
    if minimum > nodes:
        raise UsageError(f"--min-nodes {minimum}: the ranks start on {nodes}; give at most {nodes}")
    return NodeRequest(ranks, nodes, minimum)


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
    if not text.isdecimal() or int(text) < 1:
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
