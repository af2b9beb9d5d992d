"""Run every fault of test_slurm many times on one Slurm; print what each cost as a table.

    python tests/slurm/soak.py [ROUNDS [MINUTES]]

A round: the faults that hurt one job only, all at once, each in a job of its own; then those that
hurt a node, at once on different nodes. No round is begun after MINUTES. A row of the table: the
fault; how often the test passed; seconds until the fault was named and until the run trained again,
median and range; steps done twice, worst. Root only; a round takes some three minutes on two cores.
"""

import statistics
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE.parents[1])]

from cluster.emulated import Cluster  # noqa: E402
from slurm.batch import Slurm  # noqa: E402
from slurm.job import STEPS, bits  # noqa: E402

from mpitrain.cli.launcher import command  # noqa: E402
from slurm import test_slurm  # noqa: E402

# a test of test_slurm.py: the fault as its record names it
OF_A_JOB = {
    "warned_of_the_limit": "time limit",
    "killed_rank": "kill -9 of a rank",
    "stopped_rank": "SIGSTOP of a rank, timeout 15 s",
    "cancelled_job": "scancel",
}
OF_A_NODE = {"lost_node": "loss of a node", "cut_link": "a link cut for 20 s"}
FAULTS = {**OF_A_JOB, **OF_A_NODE}
NODES = 4  # of two cores: room for a job of each fault, and for one whose node is lost


class Soak:
    """What the rounds have shown so far."""

    def __init__(self, slurm, straight):
        self.slurm, self.straight = slurm, straight
        self.rows, self.passed, self.rounds = [], Counter(), 0

    def round(self):
        """Let every fault happen once."""
        for faults in (OF_A_JOB, OF_A_NODE):
            with ThreadPoolExecutor(len(faults)) as pool:
                list(pool.map(self.run, faults))
        self.rounds += 1

    def run(self, fault):
        """Run the test of one fault; note what it cost, or print how it failed."""
        (test,) = (
            value
            for name, value in vars(test_slurm).items()
            if name.startswith("test_") and fault in name
        )
        known = {"slurm": self.slurm, "straight": self.straight, "record": self.record}
        wanted = test.__code__.co_varnames[: test.__code__.co_argcount]
        with tempfile.TemporaryDirectory(prefix="soak-") as folder:
            try:
                test(**{name: known.get(name) or Path(folder) for name in wanted})
                self.passed[fault] += 1
            except Exception:
                logs = [path.read_text()[-3000:] for path in Path(folder).glob("*.log")]
                print(
                    f"round {self.rounds + 1}, {fault}:",
                    traceback.format_exc(),
                    *logs,
                    sep="\n",
                    file=sys.stderr,
                    flush=True,
                )

    def record(self, fault, named, again, steps):
        """Note what a fault has cost; the tests call it."""
        self.rows.append({"fault": fault, "named": named, "again": again, "steps": steps})

    def table(self):
        """Return the table, in Markdown."""
        lines = [
            f"{time.strftime('%Y-%m-%d')}, {command.find_mpi()}, {self.rounds} rounds:",
            "",
            "| fault | passed | named, s | training again, s | steps done twice |",
            "| --- | --- | --- | --- | --- |",
        ]
        for test, fault in FAULTS.items():
            of = [row for row in self.rows if row["fault"] == fault]
            steps = max((row["steps"] for row in of), default="-")
            lines.append(
                f"| {fault} | {self.passed[test]} of {self.rounds} | {cost(of, 'named')} "
                f"| {cost(of, 'again')} | {steps} |"
            )
        return "\n".join(lines)


def cost(rows, key):
    """Return '5.7 (4.1 .. 9.1)': the median, and the range in brackets; '-' of what costs none."""
    values = [row[key] for row in rows]
    if not any(values):
        return "-"
    return f"{statistics.median(values):.1f} ({min(values):.1f} .. {max(values):.1f})"


def main(rounds, minutes):
    """Run the rounds, and print; return the exit code: 1 if a test failed once."""
    ends = time.monotonic() + 60 * minutes
    subprocess.run([str(HERE / "install.sh")], check=True)
    with (
        Cluster(NODES) as cluster,
        Slurm(cluster) as slurm,
        tempfile.TemporaryDirectory(prefix="soak-") as folder,
    ):
        job = slurm.submit(Path(folder), STEPS)
        job.wait("COMPLETED")
        soak = Soak(slurm, bits(job))
        while soak.rounds < rounds and time.monotonic() < ends:
            began = time.monotonic()
            soak.round()
            print(
                f"round {soak.rounds}: {time.monotonic() - began:.0f} s",
                file=sys.stderr,
                flush=True,
            )
    print(soak.table())
    return int(any(soak.passed[fault] < soak.rounds for fault in FAULTS))


if __name__ == "__main__":
    sys.exit(
        main(
            int(sys.argv[1]) if len(sys.argv) > 1 else 20,
            float(sys.argv[2]) if len(sys.argv) > 2 else float("inf"),
        )
    )
