"""Runs a short program on many nodes at once, and finds out which of them do not answer.

One srun or mpiexec serves all nodes. A dead node can hide healthy ones from it, because launchers
forward their messages through a tree or wait for all nodes before they start anything. So the nodes
that stay silent are tried again, each by itself.

A shell announces the program before it starts, so a node on which Python is slow to load does not
count as silent. Silence is measured from the latest answer of any node, so a slow scheduler or a
busy launcher does not count against a node either.
"""

import contextlib
import os
import re
import selectors
import signal
import subprocess
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from mpitrain.cli.launcher import tree
from mpitrain.utils import run_clock

RETRY_SECONDS = 2.0  # of silence until nodes are tried separately
EXIT_SECONDS = 1.0  # that an srun or mpiexec gets to exit
MAX_ROUNDS = 4
MAX_GROUPS = 32  # commands in one round
MAX_MESSAGE = 300  # characters of a message of several lines
TICK = 0.05
_ANSWER = re.compile(r"mpitrain-node (?P<name>\S+) (?:started|exit (?P<code>\d+))")
_ERROR = re.compile(r"error\b|signal \d", re.IGNORECASE)  # mpiexec's last line is general advice


class Limits(NamedTuple):
    """Seconds without news from any node until the remaining nodes are given up."""

    silent: float
    running: float  # while the program runs somewhere, or no node has answered yet


class JobStep(NamedTuple):
    """A command that starts the program on some nodes."""

    argv: Sequence[str]
    environ: dict[str, str]
    nodes: dict[str, str]  # by the name under which each answers
    is_open_mpi: bool = False


class Result(NamedTuple):
    codes: dict[str, int]  # the program's exit code on the nodes where it has ended
    started: set[str]
    message: str  # the last message in other output, such as srun's error
    succeeded: bool  # every command has exited with code 0


NOTHING = Result({}, set(), "", True)


def announced(program: Sequence[str], name: str) -> list[str]:
    """Return `program` in a shell that reports its start and end. `name` is expanded there."""
    script = f'n={name}; echo "mpitrain-node $n started"; "$@"; echo "mpitrain-node $n exit $?"'
    return ["/bin/sh", "-c", script, "sh", *program]


def run(
    nodes: Sequence[str],
    make_step: Callable[[Sequence[str]], JobStep],
    limits: Limits,
    interrupted: Callable[[], bool],
    reachable: Callable[[], Collection[str]] | None = None,
) -> Result:
    """Run the program on `nodes`. It may run more than once on a node.

    `make_step` returns the command for some of the nodes. `reachable` returns those that are worth
    another try; without it there is a single round.
    """
    if not nodes:
        return NOTHING
    with contextlib.closing(_Steps()) as steps:
        steps.start(make_step(nodes))
        rounds = 1
        while pending := steps.unfinished(nodes):
            if interrupted() or steps.have_timed_out(pending, limits):
                break
            retries = _choose_retries(steps, pending, rounds)
            if reachable and retries:
                rounds += 1
                usable = reachable()
                nodes = [node for node in nodes if node in usable]
                for group in _divide([node for node in retries if node in usable]):
                    steps.start(make_step(group))
            elif steps.are_running():
                steps.read()
            else:
                steps.wait()
                break
    return Result(steps.codes, steps.started, steps.message, steps.have_succeeded())


def _choose_retries(steps: _Steps, pending: list[str], rounds: int) -> list[str]:
    """Return those of the `pending` nodes for which another round is due.

    The second round begins for the silent nodes after RETRY_SECONDS without news. Otherwise a round
    begins when all commands have ended, for all pending nodes.
    """
    if rounds >= MAX_ROUNDS:
        return []
    silent = [node for node in pending if node not in steps.started]
    if rounds == 1 and silent and steps.quiet > RETRY_SECONDS:
        return silent
    return [] if steps.are_running() else pending


def _divide(nodes: list[str]) -> list[list[str]]:
    """Give each node a group of its own, or share MAX_GROUPS groups if there are more nodes."""
    return [nodes[index::MAX_GROUPS] for index in range(min(len(nodes), MAX_GROUPS))]


def follow(
    step: JobStep, read: Callable[[str], bool], seconds: float, interrupted: Callable[[], bool]
) -> str:
    """Run one step to its end; return a message that explains it if it has failed.

    `read` gets each line, and returns whether that is news. `seconds` without news end the step.
    """
    with contextlib.closing(_Steps(read)) as steps:
        steps.start(step)
        while steps.are_running() and not interrupted():
            if steps.quiet > seconds:
                return f"no progress for {seconds:g} s"
            steps.read()
    return steps.first_error or steps.message or f"{step.argv[0]} ended without a message"


class _Steps:
    """The commands that have been started, and what they have printed."""

    def __init__(self, is_news: Callable[[str], bool] = lambda _: False) -> None:
        self._is_news = is_news
        self.codes: dict[str, int] = {}
        self.started: set[str] = set()
        self.message = self.first_error = ""
        self._block: list[str] | None = None  # Open MPI wraps a message between lines of dashes
        self.quiet = 0.0  # seconds since the last news
        self._processes: dict[subprocess.Popen[bytes], JobStep] = {}
        self._partial_lines: dict[int, bytes] = {}
        self._selector = selectors.DefaultSelector()

    def start(self, step: JobStep) -> None:
        try:
            process = subprocess.Popen(
                step.argv,
                env=step.environ,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                preexec_fn=tree.end_with_parent(is_open_mpi=step.is_open_mpi),
            )
        except OSError as error:
            self.message = f"{step.argv[0]}: {error.strerror}"
            return
        assert process.stdout is not None
        self._processes[process] = step
        self._selector.register(process.stdout, selectors.EVENT_READ, step)

    def are_running(self) -> bool:
        return bool(self._selector.get_map())

    def unfinished(self, nodes: Sequence[str]) -> list[str]:
        return [node for node in nodes if node not in self.codes]

    def have_timed_out(self, pending: Sequence[str], limits: Limits) -> bool:
        """Return whether there has been no news for so long that `pending` are given up."""
        is_running_somewhere = not self.started.isdisjoint(pending)
        if is_running_somewhere or not self.started:
            return self.quiet > limits.running
        return self.quiet > limits.silent

    def read(self) -> None:
        """Wait for output, at most one tick."""
        began = run_clock.now()
        events = self._selector.select(TICK)
        self.quiet += run_clock.now() - began
        for key, _ in events:
            data = os.read(key.fd, 1 << 16)
            if not data:
                self._selector.unregister(key.fileobj)
            text = self._partial_lines.get(key.fd, b"") + (data or b"\n")
            *lines, self._partial_lines[key.fd] = text.split(b"\n")
            for line in lines:
                self._handle_line(line.decode(errors="replace").strip(), key.data)

    def _handle_line(self, line: str, step: JobStep) -> None:
        answer = _ANSWER.search(line)
        if self._is_news(line):
            self.quiet = 0.0
        elif set(line) == {"-"}:
            self._toggle_block()
        elif answer is None:
            self._record_message(line)
        elif node := step.nodes.get(answer["name"]):
            self._record_answer(node, answer["code"])

    def _toggle_block(self) -> None:
        """Begin a message of several lines, or end it and make it the last message."""
        text = " ".join(self._block) if self._block else self.message
        self.message = text[:MAX_MESSAGE]
        self._block = [] if self._block is None else None

    def _record_message(self, line: str) -> None:
        if self._block is not None:
            self._block += line.split()
        if not self.first_error and _ERROR.search(line):
            self.first_error = line
        if re.search(r"\w", line):
            self.message = line

    def _record_answer(self, node: str, code: str | None) -> None:
        """Record that the program has started on `node`, or ended with `code`.

        It may run there more than once. Only the first start and the first end are news.
        """
        if node not in self.started:
            self.started.add(node)
            self.quiet = 0.0
        if code is not None and node not in self.codes:
            self.codes[node] = int(code)
            self.quiet = 0.0

    def wait(self) -> None:
        _wait(self._processes)

    def close(self) -> None:
        """End the commands. SIGTERM comes first, at which srun cancels its step."""
        done = self.codes.keys()
        _wait(p for p, step in self._processes.items() if done >= set(step.nodes.values()))
        for process in self._processes:
            process.terminate()
        self.wait()
        for process in self._processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)  # with mpiexec's ssh
            with process:  # closes the pipe and waits
                pass
        self._selector.close()

    def have_succeeded(self) -> bool:
        return bool(self._processes) and all(p.returncode == 0 for p in self._processes)


def _wait(processes: Iterable[subprocess.Popen[bytes]]) -> None:
    deadline = run_clock.now() + EXIT_SECONDS
    for process in processes:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(max(0.0, deadline - run_clock.now()))
