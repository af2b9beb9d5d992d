"""Starts a trial in ranks of its own, and reads its answer. A crash or hang is an answer too."""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from mpitrain.cli.launcher import job

SECONDS = 60
GRACE_SECONDS = 2 * job.GONE_SECONDS  # for the launcher to end a trial


class TrialLauncher(NamedTuple):
    """One way to start a trial's ranks."""

    size: int
    options: Sequence[str] = ()  # of `mpitrain launch`
    env: dict[str, str] | None = None
    directory: str | None = None  # shared by the nodes

    def run(
        self, module: str, arguments: list[str], seconds: int, log: Path | None = None
    ) -> tuple[bool, str]:
        """Return whether the trial that `arguments[0]` names has passed, and its answer."""
        name = arguments[0]
        with tempfile.TemporaryDirectory(
            prefix=".mpitrain-trial-", dir=self.directory, ignore_cleanup_errors=True
        ) as run_dir:
            # The launcher enforces the limit, because it also ends the ranks of other nodes.
            argv = [sys.executable, "-m", "mpitrain", "launch", "-n", str(self.size)]
            argv += [*self.options, "--no-tag-output", "--run-dir", run_dir]
            argv += ["--timeout", str(seconds), "-m", module, *arguments]
            passed, line = answer(argv, seconds + GRACE_SECONDS, name, self.env, log)
        if line.startswith(f"crashes: exit code {job.TIMED_OUT}:"):
            line = f"hangs: no answer after {seconds} s"
        return passed, line.removeprefix(f"{name}: ").replace("mpitrain launch: ", "")


def say_right(name: str, details: str = "") -> None:
    """Print what `answer` takes for a pass. One rank of the trial calls it."""
    print(f"{name}: right {details}".rstrip(), flush=True)


def answer(
    command: Sequence[str],
    seconds: float,
    name: str,
    env: dict[str, str] | None = None,
    log: Path | None = None,
) -> tuple[bool, str]:
    """Return whether `command` says that `name` is right, and what it said or did."""
    child = subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        env=env,
        start_new_session=True,
    )
    try:
        output, _ = child.communicate(timeout=seconds)
    except subprocess.TimeoutExpired:
        os.killpg(child.pid, signal.SIGKILL)
        assert child.stdout
        child.stdout.close()  # not read: a rank in a session of its own may hold the other end
        child.wait()
        return False, f"hangs: no answer after {seconds:g} s"
    except KeyboardInterrupt:  # which does not reach the trial's session
        child.terminate()
        child.communicate(timeout=SECONDS)
        raise
    if log:
        log.write_text(output, encoding="utf-8")
    return _interpret(output, child.returncode, name)


def _interpret(output: str, code: int, name: str) -> tuple[bool, str]:
    lines = output.strip().splitlines() or ["no message"]
    if wrong := next((line for line in lines if line.startswith(f"{name}: wrong")), None):
        return False, wrong
    if code:
        if "mpitrain launch: " in output:  # CUDA's and NCCL's errors have several lines
            lines.append(" ".join(output[output.rindex("mpitrain launch: ") :].split())[:600])
        if "no rank left a cause" in lines[-1]:  # with --by, the launcher does not parse the output
            lines += [line for line in lines if line.startswith(("Fatal Python", "srun: err"))][:1]
        return False, f"crashes: exit code {code}: {lines[-1]}"
    right = next((line for line in lines if line.startswith(f"{name}: right")), None)
    return (True, right) if right else (False, f"no answer: {lines[-1]}")
