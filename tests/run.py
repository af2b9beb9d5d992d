"""Run suites of tests, each in processes of its own and under a time limit; print one verdict.

    python tests/run.py                                    what `make test` runs
    python tests/run.py landing                            what .ci/run runs beyond it
    python tests/run.py stand-in                           all tests on simulated GPUs
    python tests/run.py all                                everything there is, for hours
    python tests/run.py pure 2 3 4 system [-- pytest options]    these suites, whole

pure: no MPI. A number: tests/mpi on so many ranks. cuda: tests/cuda on two ranks, skipped without
a GPU. system: the commands, which start their own ranks. cluster, slurm: on emulated nodes, as root
on Debian. site: tests/mpi with Debian's MPI. gpu-2, gpu-3: tests/cuda on so many simulated GPUs.
gpu-programs: tests/simulated_gpu, which start their own ranks there. torch-3, torch-4: torch's own
tests of torch.distributed over mpitrain, on so many ranks. rdma: on two virtual machines with RDMA
verbs and NFS. intel: a smoke test with Intel MPI. lowest: training, checkpoints and the Trainers
with the lowest versions that setup.cfg admits. The plans are
tables in plans.py. A suite that ends without a report counts as one failure. Tests skipped in
every suite that ran them are counted, and listed in build/skipped.txt: they have not passed.
"""

import os
import signal
import subprocess
import sys
import tempfile
import time
import xml.etree.ElementTree as ET
from pathlib import Path

import plans

ROOT = Path(__file__).resolve().parent.parent
SKIPPED = ROOT / "build" / "skipped.txt"
HANGS = 600  # seconds after which a single test does: a busy machine may start torch for minutes
SECONDS = {
    "pure": 900,
    "ranks": 1200,
    "cuda": 1200,
    "system": 1800,
    "slurm": 3000,
    "cluster": 900,
    "site": 1500,
    "gpu-2": 1500,
    "gpu-3": 900,
    "gpu-programs": 1200,
    "torch-3": 1200,
    "torch-4": 1200,
    "rdma": 5400,
    "intel": 900,
    "lowest": 2400,
}
FOLDERS = {
    "cuda": ("2", "tests/cuda"),
    "gpu-2": ("2", "tests/cuda"),
    "gpu-3": ("3", "tests/cuda"),
    "torch-3": ("3", "tests/torch"),
    "torch-4": ("4", "tests/torch"),
}  # that ranks run: how many, and where
SCRIPTS = {
    "site": ["tests/site_mpi.sh"],
    "intel": ["tests/intel_mpi.sh"],
    "lowest": ["tests/lowest_versions.sh"],
}
# Images of containers set it; then each of a thousand starts compiles the sources anew.
ENVIRON = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
OUTCOMES = ("passed", "failed", "skipped")


def main(arguments):
    """Run the suites; return 0 if nothing failed."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that `turn` ends what it started
    split = arguments.index("--") if "--" in arguments else len(arguments)
    names, options = arguments[:split] or ["test"], arguments[split + 1 :]
    plan = names[0] if names[0] in plans.TABLE else None
    turns = plans.turns(plan) if plan else [[plans.Suite(name)] for name in names]
    for suite in (suite for suites in turns for suite in suites):
        command(suite, [], Path())  # names an unknown one before the first is run
    seen = {}  # test: its outcomes
    for suites in turns:
        for suite, outcomes, seconds in turn(suites, options, quiet=bool(plan) and not options):
            if plan == "all":
                plans.note(suite, counts(outcomes.values()), seconds)
            for test, outcome in outcomes.items():
                seen.setdefault(test, []).append((suite.title, outcome))
    if plan == "test":
        print(plans.left_out())
    return verdict(seen)


def turn(suites, options, quiet):
    """Run suites beside each other; yield (suite, {test: outcome}, seconds) of each as it ends.

    The output of the first is shown at once unless `quiet`; any other only if its suite fails.
    """
    with tempfile.TemporaryDirectory(prefix="tests-") as folder:
        waiting, running = dict(enumerate(suites)), []
        try:
            while waiting or running:
                ended = len(suites) - len(waiting) - len(running)
                for place in [key for key in waiting if suites[key].after % len(suites) <= ended]:
                    running.append(
                        Running(
                            waiting.pop(place),
                            options,
                            Path(folder, str(place)),
                            quiet or place > 0,
                        )
                    )
                for each in [each for each in running if each.ended()]:
                    running.remove(each)
                    outcomes = each.outcomes()
                    print(
                        f"--- {each.suite.title}: {counts(outcomes.values())} "
                        f"in {each.seconds:.0f} s",
                        flush=True,
                    )
                    yield each.suite, outcomes, each.seconds
                time.sleep(0.1)
        finally:
            for each in running:
                each.end()


class Running:
    """A suite under way."""

    def __init__(self, suite, options, folder, quiet):
        folder.mkdir()
        self.suite, self.report = suite, folder / "report.xml"
        self.output = (folder / "output").open("w+") if quiet else None
        self.limit = SECONDS["ranks" if suite.name.isdigit() else suite.name]
        self.began, self.seconds, self.late = time.monotonic(), 0.0, False
        print(f"--- {suite.title}", flush=True)
        self.process = subprocess.Popen(
            command(suite, options, self.report),
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=self.output,
            stderr=self.output and subprocess.STDOUT,
            start_new_session=True,
            env={**ENVIRON, "OMP_NUM_THREADS": "1", **dict(suite.variables)},
        )

    def ended(self):
        """Return whether it has; after its limit it is ended."""
        self.seconds = time.monotonic() - self.began
        if self.process.poll() is None and self.seconds > self.limit:
            self.late = True
            self.end()
        return self.process.poll() is not None

    def end(self):
        """Ask it to end, then kill it."""
        for _ in range(2):
            os.killpg(self.process.pid, signal.SIGINT)  # mpitrain launch takes the second for an
            time.sleep(1)  # order
        try:
            self.process.wait(10)
        except subprocess.TimeoutExpired:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def outcomes(self):
        """Return {test: outcome}; after a failure, print the output that was kept back."""
        code, found = self.process.returncode, read(self.report)
        if self.suite.name in SCRIPTS:
            found = {f"{self.suite.title}, by its exit code": "failed" if code else "passed"}
        record_durations(self.suite, self.report)
        told = found or self.report.exists()
        if code not in (0, 1, 5) or not told or (code == 1 and "failed" not in found.values()):
            why = f"more than {self.limit} s" if self.late else f"exit code {code}"
            found[f"the suite {self.suite.title} itself: {why}"] = "failed"
        if self.output:
            self.output.seek(0)
            if "failed" in found.values():
                print(f"--- {self.suite.title}\n{self.output.read()}", end="")
            self.output.close()
        return found


def command(suite, options, report):
    """Return the command line of a suite."""
    simulated = suite.name.startswith("gpu-")
    python = "tests/cuda/stand_in/run.sh" if simulated else plans.python(suite.mpi)
    hangs = 0 if suite.name == "rdma" else HANGS  # its commands have their own time limit
    pytest = [
        "-m",
        "pytest",
        "-q",
        "-rfE",
        f"--color={'yes' if sys.stdout.isatty() else 'no'}",
        "-o",
        f"faulthandler_timeout={hangs}",
        f"--junitxml={report}",
    ]
    pytest += ["-k", suite.only] if suite.only else []
    pytest += ["-m", suite.marks] if suite.marks else []
    pytest += options
    if suite.name.isdigit() or suite.name in FOLDERS:
        ranks, folder = FOLDERS.get(suite.name, (suite.name, "tests/mpi"))
        return [
            python,
            "-m",
            "mpitrain",
            "launch",
            "-n",
            ranks,
            "--no-tag-output",
            *pytest,
            "--with-mpi",
            *naming("" if simulated else suite.only, folder),
        ]
    if suite.name == "pure":
        files = [*sorted(ROOT.glob("tests/pure/**/test_*.py")), ROOT / "tests/test_architecture.py"]
        return [
            python,
            *pytest,
            *(
                str(path.relative_to(ROOT))
                for path in files
                if suite.part in (0, 1 if path.parent.name in plans.FIRST else 2)
            ),
        ]
    if suite.name == "system":
        return [python, *pytest, *naming(suite.only, "tests/system")]
    if simulated:
        return [python, *pytest, "tests/simulated_gpu"]
    if suite.name in ("cluster", "slurm", "rdma"):
        return [python, *pytest, f"tests/{suite.name}"]
    if suite.name in SCRIPTS:
        return [*SCRIPTS[suite.name], *[suite.mpi or "mpich"] * (suite.name == "site")]
    sys.exit(
        f"unknown suite {suite.name!r}: choose {', '.join([*plans.TABLE, *SECONDS])}, "
        "where ranks is a number of them"
    )


def naming(words, folder):
    """Return the test files of `folder` that name one of "this or that"; else the folder.

    The others need not be imported, which takes some seconds of processor on every rank.
    """
    words = words.split(" or ") if words and not words.startswith("not ") else []
    named = [
        path
        for path in sorted((ROOT / folder).glob("test_*.py"))
        if any(word in f"{path.stem} {path.read_text('utf-8')}" for word in words)
    ]
    return [str(path.relative_to(ROOT)) for path in named] or [folder]


def read(report):
    """Return {test: outcome} of a JUnit report, {} if there is none."""
    if not report.exists():
        return {}
    outcomes = {}
    for case in ET.parse(report).iter("testcase"):
        kinds = {child.tag for child in case}
        outcome = (
            "failed"
            if kinds & {"failure", "error"}
            else "skipped"
            if "skipped" in kinds
            else "passed"
        )
        name = f"{case.get('classname')}::{case.get('name')}"
        if outcomes.get(name) != "failed":
            outcomes[name] = outcome
    return outcomes


def record_durations(suite, report):
    """Write the seconds of the tests of a suite to build/durations/, the slowest first."""
    cases = ET.parse(report).iter("testcase") if report.exists() else ()
    rows = [(float(case.get("time", 0)), case.get("classname"), case.get("name")) for case in cases]
    folder = ROOT / "build" / "durations"
    folder.mkdir(parents=True, exist_ok=True)
    lines = ["{:.2f} {}::{}\n".format(*row) for row in sorted(rows, reverse=True)]
    (folder / f"{suite.title}.txt").write_text("".join(lines))


def counts(outcomes):
    """Return '3 passed, 0 failed, 1 skipped'."""
    outcomes = list(outcomes)
    return ", ".join(f"{outcomes.count(kind)} {kind}" for kind in OUTCOMES)


def verdict(seen):
    """Print what failed, what was never run, and the sums; return the exit code."""
    every = [(test, suite, outcome) for test, runs in seen.items() for suite, outcome in runs]
    for test, suite, outcome in every:
        if outcome == "failed":
            print(f"FAILED ({suite}) {test}")
    skipped = [
        test for test, runs in seen.items() if all(outcome == "skipped" for _, outcome in runs)
    ]
    if skipped:
        SKIPPED.parent.mkdir(exist_ok=True)
        SKIPPED.write_text("".join(f"{test}\n" for test in skipped))
        print(f"SKIPPED in every suite: {len(skipped)} tests, see {SKIPPED.relative_to(ROOT)}")
    print(f"=== {counts(outcome for _, _, outcome in every)} ===")
    return int(any(outcome == "failed" for _, _, outcome in every) or not every)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
