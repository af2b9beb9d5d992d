"""Starts the jobs of `mpitrain bench recovery`, has their ranks killed, and times the restarts.

All contenders' jobs exist at once and take turns. After its first step, a rank connects to its
job's Unix socket, sends a report and sleeps until it reads the next `Kill`. The end of the stream
ends the rank. Messages are lines of JSON, and times are of the host's monotonic clock.
"""

import contextlib
import json
import socket
import subprocess
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, TextIO

from mpitrain import config
from mpitrain.errors import Error
from mpitrain.runtime import launch

CONTENDERS = ("mpitrain", "standby", "torchrun")
# In order: the old ranks are gone; the program's first line runs; its modules are imported; the
# ranks are connected and have a model and optimizer; the state is loaded; a step is completed.
PHASES = ("teardown", "start", "imports", "init", "load", "first step")
STANDBY_MODULES = "torch,torch._dynamo,mpitrain.optim.optimizer"
STANDBY_READY = "standby ranks are ready"
LAUNCH = (sys.executable, "-m", "mpitrain", "launch")
TIMEOUT = 300.0  # seconds for one start or restart
EXIT_SECONDS = 30.0
POLL = 0.2


class JobFailed(Error):
    """A job has ended early, hangs, or has resumed from the wrong step."""


class Kill(NamedTuple):
    step: int  # between its forward and backward pass
    rank: int
    saved: int  # the last step that was saved before


def phase_seconds(killed: float, ends: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the duration of each phase, given when it ended on each rank. The last rank counts."""
    seconds, begin = {}, killed
    for phase in PHASES:
        end = max(begin, *(rank[phase] for rank in ends))
        seconds[phase], begin = end - begin, end
    return seconds


def launcher_command(name: str, size: int, restarts: int) -> list[str]:
    """Return the command line of a contender, up to the program."""
    if name != "torchrun":
        standby = ["--standby", STANDBY_MODULES] if name == "standby" else []
        return [*LAUNCH, "-n", str(size), "--max-restarts", str(restarts), *standby]
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    # A fixed port selects the static rendezvous, which has no delays of its own.
    flags = f"--nproc-per-node={size} --max-restarts={restarts} --master-addr=127.0.0.1"
    return [sys.executable, "-m", "torch.distributed.run", *flags.split(), f"--master-port={port}"]


def _environment(name: str, size: int) -> dict[str, str]:
    settings = {"OMP_NUM_THREADS": str(max(1, launch.cores() // size))}
    if name == "torchrun":  # whose ranks should not pay for registering our backend
        settings |= {"GLOO_SOCKET_IFNAME": "lo", "MPITRAIN_BACKEND": "0"}
    return config.child_environment(**settings)


class Job:
    """One contender's launcher and ranks. A context manager."""

    def __init__(self, name: str, options: Namespace, storage: Path) -> None:
        self.name, self._options, self._storage = name, options, storage / name
        self.recoveries: list[dict[str, float]] = []
        self.losses: list[float] = []
        self._attempts = 0
        self._ranks: dict[int, TextIO] = {}

    def __enter__(self) -> Job:
        options = self._options
        self._storage.mkdir(mode=0o700)
        with contextlib.ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mpitrain-")))
            self._log, address = folder / "log", str(folder / "socket")
            self._server = stack.enter_context(socket.socket(socket.AF_UNIX))
            self._server.bind(address)
            self._server.listen(options.ranks)
            self._server.settimeout(POLL)
            arguments = self.name, address, self._storage, options.every, options.width
            command = launcher_command(self.name, options.ranks, options.kills)
            with self._log.open("wb") as log:
                self._process = subprocess.Popen(
                    [*command, "-m", "mpitrain.cli.bench.recovery_loop", *map(str, arguments)],
                    env=_environment(self.name, options.ranks),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
            self._resources = stack.pop_all()
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        with self._resources:
            self._disconnect()
            self._server.close()
            if error_type is not None:
                self._process.terminate()
            try:
                self._process.wait(EXIT_SECONDS)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()

    def wait_until_idle(self) -> dict[int, Any]:
        """Wait until the new ranks have done a step and all processes sleep; return the reports."""
        reports: dict[int, Any] = {}
        deadline = time.monotonic() + TIMEOUT
        while len(reports) < self._options.ranks:
            try:
                connection, _ = self._server.accept()
            except TimeoutError:
                self._check_running(deadline, "a step of all ranks")
                continue
            with connection:  # the stream keeps it open
                connection.settimeout(TIMEOUT)
                stream = connection.makefile("rw")
            report = json.loads(self._read(stream) or self._fail("a rank has ended unexpectedly"))
            reports[report["rank"]], self._ranks[report["rank"]] = report, stream
        self._attempts += 1
        if self.name == "standby" and self._attempts <= self._options.kills:
            while self._output().count(STANDBY_READY) < self._attempts:
                self._check_running(deadline, "the standby ranks")
                time.sleep(POLL)
        return reports

    def recover_from(self, kill: Kill) -> None:
        """Let the ranks train until `kill`, and record the recovery."""
        try:
            for stream in self._ranks.values():
                print(json.dumps([kill.step, kill.rank]), file=stream, flush=True)
        except OSError:
            self._fail("a rank has ended while it was idle")
        killed = self._read(self._ranks[kill.rank])
        if not killed:
            self._fail(f"rank {kill.rank} has ended before step {kill.step}")
        for stream in self._ranks.values():
            self._read(stream)  # returns when the rank has ended
        gone = time.monotonic()
        self._disconnect()
        reports = self.wait_until_idle()
        for rank, report in reports.items():
            if (report["resumed"], report["updates"]) != (kill.saved, kill.saved + 1):
                self._fail(
                    f"rank {rank} has resumed from step {report['resumed']} with the optimizer "
                    f"state of step {report['updates'] - 1}, but step {kill.saved} was saved last"
                )
        ends = [{"teardown": gone, **report["ends"]} for report in reports.values()]
        self.recoveries.append(phase_seconds(float(killed), ends))
        self.losses.append(reports[0]["loss"])

    def _read(self, stream: TextIO) -> str:
        try:
            return stream.readline()
        except ConnectionResetError:
            return ""
        except TimeoutError:
            self._fail(f"a rank has been silent for {TIMEOUT:g} s")

    def _disconnect(self) -> None:
        while self._ranks:
            with contextlib.suppress(OSError):  # unsent bytes for a rank that has ended
                self._ranks.popitem()[1].close()

    def _check_running(self, deadline: float, awaited: str) -> None:
        if (code := self._process.poll()) is not None:
            self._fail(f"the launcher has ended with exit code {code}")
        if time.monotonic() > deadline:
            self._fail(f"waited {TIMEOUT:g} s for {awaited}")

    def _output(self) -> str:
        return self._log.read_text(errors="replace")

    def _fail(self, text: str) -> NoReturn:
        tail = self._output().splitlines()[-30:]
        raise JobFailed("\n".join([f"{self.name}: {text}; its last output:", *tail]))


def time_snapshots(options: Namespace, storage: Path) -> dict[str, list[float]]:
    """Run `snapshot_cost` on ranks of its own, and return its samples."""
    folder = storage / "snapshot_cost"
    folder.mkdir(mode=0o700)
    program = ["-m", "mpitrain.cli.bench.snapshot_cost", folder, options.pairs, options.block]
    command = [*LAUNCH, "-n", str(options.ranks), *map(str, program)]
    if code := subprocess.run(command, stdin=subprocess.DEVNULL, check=False).returncode:
        raise JobFailed(f"the ranks that time snapshots have ended with exit code {code}")
    seconds: dict[str, list[float]] = json.loads((folder / "seconds.json").read_text())
    return seconds
