"""Inject seeded faults into Slurm jobs that restart their ranks, and print a table of the results.

Every kind of fault comes at every moment in turn: see `slurm.recovery`. Several jobs run side by
side, each on nodes of its own, so that one starts its ranks while others wait for a timeout. The
exit code is 1 if any check has failed; the folders of such jobs are kept. Root only.
"""

import argparse
import itertools
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE.parents[1])]

from cluster.emulated import Cluster  # noqa: E402
from slurm.batch import Slurm  # noqa: E402

from mpitrain.cli.launcher import command  # noqa: E402
from slurm import recovery  # noqa: E402

FAULTS_PER_JOB = 13  # 100 faults: 8 jobs, which run at once beside the 2 undisturbed ones
SHAPES = [(2, 2), (3, 0), (2, 1), (2, 3), (2, 1)]  # nodes and spare nodes; at least 2 must train


def draw_plans(seed, count):
    """Return Plans with `count` faults in all."""
    generator = random.Random(seed)
    pairs = list(itertools.islice(recovery.draw_faults(generator), count))
    jobs, plans = -(-count // FAULTS_PER_JOB), []
    for job, (nodes, spares) in zip(range(jobs), itertools.cycle(SHAPES)):
        faults = recovery.place_faults(generator, pairs[job::jobs])
        plans.append(recovery.Plan(nodes, faults, spares))
    return plans


def nodes_needed(plan):
    """Return how many nodes a job can use up: a lost one returns only when the job has ended."""
    return plan.nodes + plan.spare_nodes + sum(f.kind == recovery.LOSS for f in plan.faults)


def run_jobs(slurm, folder, plans, parallel):
    """Return the Verdicts of all plans; print each failure when its job has ended."""

    def run(number, plan):
        trial = recovery.Trial(slurm, folder / f"job{number + 1}", plan)
        trial.run()
        verdicts = trial.check(references[plan.nodes].result())
        failures = [f"{v.fault or 'job'}: {problem}" for v in verdicts for problem in v.problems]
        status = f"FAILED, see {trial.job.folder}" if failures else "passed"
        print(f"job {number + 1} of {len(plans)}: {status}", *failures, sep="\n  ", flush=True)
        if not failures:
            shutil.rmtree(trial.job.folder)
        return verdicts

    steps = max(plan.steps for plan in plans)
    pool = ThreadPoolExecutor(parallel)
    try:
        references = {
            nodes: pool.submit(recovery.undisturbed, slurm, folder / f"plain{nodes}", nodes, steps)
            for nodes in {plan.nodes for plan in plans}
        }
        return list(itertools.chain(*pool.map(run, itertools.count(), plans)))
    finally:  # after an interrupt, the threads end when Slurm is taken down
        pool.shutdown(wait=False, cancel_futures=True)


def table(verdicts):
    """Return the results in Markdown: by fault and moment, by remedy, and of the whole jobs."""
    faults = [verdict for verdict in verdicts if verdict.fault]
    rows = {
        (kind, moment): [v for v in faults if (v.fault.kind, v.fault.moment) == (kind, moment)]
        for kind, moment in itertools.product(recovery.KINDS, recovery.MOMENTS)
    }
    for remedy in sorted({verdict.remedy for verdict in faults} - {""}):
        rows[f"all with {remedy}", "any"] = [v for v in faults if v.remedy == remedy]
    rows["all", "any"] = faults
    rows["jobs: samples, parameters, cleanup", "end"] = [v for v in verdicts if not v.fault]
    lines = ["| fault | moment | passed | seconds to the next step |", "| --- " * 4 + "|"]
    for (kind, moment), group in rows.items():
        seconds = sorted(verdict.seconds for verdict in group if verdict.seconds)
        cost = "-"
        if seconds:
            cost = f"{statistics.median(seconds):.0f} ({seconds[0]:.0f} to {seconds[-1]:.0f})"
        if group:
            passed = sum(not verdict.problems for verdict in group)
            lines.append(f"| {kind} | {moment} | {passed} of {len(group)} | {cost} |")
    return "\n".join(lines)


def main():
    """Return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", type=int, default=100, help="how many (default: 100)")
    parser.add_argument("--seed", type=int, default=0, help="of the plan (default: 0)")
    parser.add_argument("--parallel", type=int, default=10, help="jobs at once (default: 10)")
    options = parser.parse_args()
    if min(options.faults, options.parallel) < 1:
        parser.error("--faults and --parallel must be at least 1")
    plans, began = draw_plans(options.seed, options.faults), time.monotonic()
    nodes = 1 + sum(sorted(map(nodes_needed, plans))[-options.parallel :])
    subprocess.run([str(HERE / "install.sh")], check=True)
    folder = Path(tempfile.mkdtemp(prefix="soak-"))
    print(f"{options.faults} faults on {nodes} nodes; the logs are in {folder}", flush=True)
    with Cluster(nodes, shared=[folder]) as cluster, Slurm(cluster) as slurm:
        # No batch host may be the controller's node, which is never lost.
        slurm.run("scontrol", "update", "NodeName=node1", "State=DRAIN", "Reason=controller")
        verdicts = run_jobs(slurm, folder, plans, options.parallel)
        failed = any(verdict.problems for verdict in verdicts)
        shutil.copytree(slurm.logs, folder / "slurm")
    if not failed:
        shutil.rmtree(folder)
    print(f"\n{command.find_mpi()}, seed {options.seed}, {time.monotonic() - began:.0f} s:\n")
    print(table(verdicts))
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
