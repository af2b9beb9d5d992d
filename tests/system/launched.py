"""Start `mpitrain launch` as a user does, and what came of it."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from shared_launch import SharedLaunch

PROGRAMS = Path(__file__).resolve().parent / "programs"
LIMIT = 300  # seconds that any command may take: on a busy machine torch alone needs 30
SHARED_LIMIT = 570  # for a launch with dozens of cases; pytest ends a test after 600
COMMAND = [sys.executable, "-m", "mpitrain"]


def execute(*words, environ=None, code=None, **options):
    """Run a command to its end; with `code`, assert that it is its exit code."""
    options = {"capture_output": True, "text": True, "timeout": LIMIT, **options}
    options.setdefault("stdin", None if "input" in options else subprocess.DEVNULL)
    ended = subprocess.run(list(map(str, words)), env=environ, check=False, **options)
    assert code is None or ended.returncode == code, ended
    return ended


def mpitrain(*arguments, **options):
    return execute(*COMMAND, *arguments, **options)


def in_turn(ranks, programs, folder, environ):
    """Return the SharedLaunch of {name: source}. Each program runs in `folder / name`."""
    for name, source in programs.items():
        (folder / name).mkdir()
        (folder / name / "train.py").write_text(source)
    words = "launch", "-n", ranks, PROGRAMS / "in_turn.py", folder
    return SharedLaunch(ranks, programs, lambda cases: mpitrain(*words, *cases, environ=environ))


class Launch:
    """One running `mpitrain launch`; `finish` waits for its end."""

    def __init__(self, ranks, program, arguments, options, environ, folder):
        self.began = time.monotonic()
        self.run_dir = folder / "run"
        self.output = (folder / "output").open("w+")
        self.errors = (folder / "errors").open("w+")
        program = [str(PROGRAMS / program)] if isinstance(program, str) else program
        self.process = subprocess.Popen(
            [
                *COMMAND,
                "launch",
                "-n",
                str(ranks),
                "--run-dir",
                str(self.run_dir),
                *options,
                *program,
                *map(str, arguments),
            ],
            stdin=subprocess.DEVNULL,
            stdout=self.output,
            stderr=self.errors,
            env=environ,
        )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.process.poll() is None:
            for _ in range(2):
                self.process.send_signal(signal.SIGINT)
                time.sleep(0.2)
            self.process.wait(LIMIT)
        self.output.close()
        self.errors.close()

    def wait_for(self, text, errors=False):
        """Return once `text` has been printed, or told among the errors."""
        deadline = time.monotonic() + LIMIT
        while text not in self.read(self.errors if errors else self.output):
            assert time.monotonic() < deadline, f"{text!r} was not printed"
            assert self.process.poll() is None, self.read(self.errors)
            time.sleep(0.02)

    def processes(self):
        """Return the ids of mpiexec, the ranks and their children."""
        return processes_with(f"MPITRAIN_RUN_DIR={self.run_dir}")

    def read(self, file):
        return Path(file.name).read_text()

    def finish(self):
        """Wait for the end; return what came of it.

        Its seconds count from when the program left a file `failing`, if it did: how long a busy
        machine takes to start processes is not asked.
        """
        code = self.process.wait(LIMIT)
        failing = self.run_dir / "failing"
        seconds = since(failing) if failing.exists() else time.monotonic() - self.began
        return Ended(
            code, self.read(self.output).splitlines(), self.read(self.errors).splitlines(), seconds
        )


class Ended:
    """What came of a launch."""

    def __init__(self, code, output, errors, seconds):
        self.code, self.output, self.errors, self.seconds = code, output, errors, seconds

    def __repr__(self):
        return f"code {self.code} after {self.seconds:.1f} s\n" + "\n".join(
            [*self.output, "--- errors", *self.errors]
        )


def since(file):
    """Return the seconds since a program left `file`."""
    return time.time() - file.stat().st_mtime


def until(happened, what=""):
    """Return once `happened()`; fail, with what(), if it never does."""
    deadline = time.monotonic() + LIMIT
    while not happened():
        assert time.monotonic() < deadline, what and what()
        time.sleep(0.02)


def processes_with(text):
    """Return the ids of the processes whose environment holds `text`."""
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            if text.encode() in (folder / "environ").read_bytes():
                found.append(int(folder.name))
        except OSError:
            continue
    return [pid for pid in found if pid != os.getpid()]


def fake(folder, name, text):
    """Make an executable `name` in `folder` that runs `text` with this Python."""
    path = folder / name
    path.write_text(f"#!{sys.executable}\n{text}\n")
    path.chmod(0o755)
    return str(path)
