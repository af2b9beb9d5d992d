"""Run plans or suites of plans.py, each suite under a time limit, and print one verdict.

    python tests/run.py                     the plan "test"
    python tests/run.py all-ranks           another plan
    python tests/run.py pure 3 -- -k dear   suites, with options for pytest

A suite fails if a test fails, if it does not end in time, or if no test passes. Its output and its
JUnit report, with every duration and the reason for each skip, are in build/tests/.
TEST_SECONDS limits the whole run.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
import xml.etree.ElementTree as ET
from collections import Counter
from pathlib import Path

import plans

REPORTS = plans.ROOT / "build" / "tests"
SLOWEST = 12  # suites and tests in the summary


def main(arguments):
    """Return 0 if all suites have passed."""
    split = arguments.index("--") if "--" in arguments else len(arguments)
    names, options = arguments[:split] or ["test"], arguments[split + 1 :]
    known = [*plans.PLANS, *plans.COMMANDS]
    for name in names:
        if name not in known:
            sys.exit(f"unknown suite {name!r}: choose one of {', '.join(known)}")
    runs, end = [], time.monotonic() + float(os.environ.pop("TEST_SECONDS", "inf"))
    for name in names:
        for stage in plans.PLANS.get(name, [plans.Stage(plans.Suite(name))]):
            runs += run_stage(stage, end, options, quiet=name in plans.PLANS)
    print_slowest("suites", [(run.seconds, str(run.suite)) for run in runs])
    print_slowest("tests", [duration for run in runs for duration in run.durations])
    for run in runs:
        for failure in run.failures:
            print(f"FAILED ({run.suite}) {failure}")
    print(f"=== {format_counts(sum((run.counts for run in runs), Counter()))} ===")
    return int(any(run.failures for run in runs))


def print_slowest(kind, durations):
    print(f"--- the slowest {kind}")
    for seconds, name in sorted(durations, reverse=True)[:SLOWEST]:
        print(f"{seconds:7.1f} s  {name}")


def run_stage(stage, deadline, options, quiet):
    """Run the suites, as many at a time as `stage.ranks` allows, and return their Runs."""
    runs = [Run(suite, options, quiet) for suite in stage.suites]
    waiting, running = list(runs), []
    try:
        while (waiting or running) and time.monotonic() < deadline:
            for run in list(waiting):
                counted = [each for each in running if each.suite not in stage.beside]
                ranks = sum(each.suite.command.ranks for each in [*counted, run])
                if ranks <= stage.ranks or not counted:
                    waiting.remove(run)
                    running.append(run)
                    run.start()
            time.sleep(0.1)
            for run in [run for run in running if run.has_ended()]:
                running.remove(run)
                run.summarize()
    finally:
        for run in running:
            run.stop()
    for run in running + waiting:
        run.failures.append("the run has used up its TEST_SECONDS")
        run.summarize()
    return runs


class Run:
    """One execution of a suite. If `quiet`, its output is shown only after a failure."""

    def __init__(self, suite, options, quiet):
        self.suite, self.options, self.quiet = suite, options, quiet
        self.counts, self.failures = Counter(), []
        self.process, self.seconds, self.durations = None, 0.0, []
        self.is_script = "pytest" not in suite.command.line.split()
        self.log = REPORTS / (re.sub(r"\W+", "-", str(suite)) + ".log")
        self.report = self.log.with_suffix(".xml")
        REPORTS.mkdir(parents=True, exist_ok=True)
        self.report.unlink(missing_ok=True)

    def start(self):
        words = self.suite.command.line.split()
        if not self.is_script:
            words += ["-q", "-rfE", f"--junitxml={self.report}", "-m", self.suite.markers]
            words += self.options
        print(f"--- {self.suite}", flush=True)
        self.began = time.monotonic()
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                words,
                cwd=plans.ROOT,
                env=environment(self.suite),
                stdin=subprocess.DEVNULL,
                stdout=log if self.quiet else None,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                preexec_fn=None if self.suite.command.ranks else lower_priority,
            )

    def has_ended(self):
        self.seconds = time.monotonic() - self.began
        if self.process.poll() is None and self.seconds > self.suite.command.seconds:
            self.failures.append(f"it took more than {self.suite.command.seconds} s")
            self.stop()
        return self.process.poll() is not None

    def stop(self):
        if self.process.poll() is not None:
            return
        for _ in range(2):  # after the first, `mpitrain launch` waits for the ranks to save
            os.killpg(self.process.pid, signal.SIGINT)
            time.sleep(1)
        try:
            self.process.wait(10)
        except subprocess.TimeoutExpired:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def summarize(self):
        """Fill in `counts`, `failures` and `durations`, and print the result."""
        code = self.process and self.process.returncode
        for case in ET.parse(self.report).iter("testcase") if self.report.exists() else ():
            tags = {child.tag for child in case}
            name = f"{case.get('classname')}::{case.get('name')}"
            self.durations.append((float(case.get("time", 0)), name))
            if tags & {"failure", "error"}:
                self.failures.append(name)
            else:
                self.counts["skipped" if "skipped" in tags else "passed"] += 1
        if self.is_script and code == 0:
            self.counts["passed"] = 1
        if not self.failures and (code or not self.counts["passed"]):
            self.failures.append(f"exit code {code} after {self.counts['passed']} passed tests")
        self.counts["failed"] = len(self.failures)
        if self.failures and self.process:
            print(self.log.read_text(errors="replace"), end="")
        print(f"--- {self.suite}: {format_counts(self.counts)} in {self.seconds:.0f} s", flush=True)


def lower_priority():
    os.nice(19)
    with contextlib.suppress(OSError):  # Linux may divide the cores among sessions first
        Path("/proc/self/autogroup").write_text("19")


def environment(suite):
    """Return the variables of a shell in which the suite's virtual environment is active."""
    environ = dict(os.environ, OMP_NUM_THREADS="1")
    environ["PATH"] = f"{Path(plans.python(suite.mpi)).parent}:{environ['PATH']}"
    environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or every rank would compile the sources again
    if suite.name == "mpirun":  # `mpitrain launch` allows this by itself
        environ.update(OMPI_ALLOW_RUN_AS_ROOT="1", OMPI_ALLOW_RUN_AS_ROOT_CONFIRM="1")
        environ["PRTE_MCA_rmaps_default_mapping_policy"] = ":oversubscribe"
    environ.update(setting.split("=") for setting in suite.variable.split())
    return environ


def format_counts(counts):
    return ", ".join(f"{counts[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped"))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that run_stage stops its suites
    sys.exit(main(sys.argv[1:]))
