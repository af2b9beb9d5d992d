"""Runs the checks of `doctor --train` in one launch, and in a new one after a crash or hang."""

import contextlib
import json
import os
import re
import shutil
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from mpitrain.cli.doctor import checks, facts, nested_launch, training_trial
from mpitrain.cli.doctor.facts import Facts
from mpitrain.cli.doctor.finding import Finding
from mpitrain.cli.transports.launcher import SECONDS
from mpitrain.errors import Error, Timeout
from mpitrain.runtime import exit_hooks, launch
from mpitrain.utils import filesystem

TRIAL = training_trial.__name__
START_SECONDS = 120  # to start the ranks and MPI
HANGS = "hangs: no result after {} s (--check-timeout)"
TCP_PROVIDERS = "tcp", "sockets", "net"  # of libfabric
METHODS = "dense", "int8", "local steps"
GROUP_LOOPS = "ddp", "fsdp2", "lightning", "transformers"
ONE_BIT_METHODS = training_trial.ONE_BIT_METHODS
CHECKS = (
    "init",
    *(f"own loop, {method}" for method in (*METHODS, *ONE_BIT_METHODS)),
    "process group",
    *(f"ddp, {method}" for method in (*METHODS, *ONE_BIT_METHODS)),
    *(f"{loop}, {method}" for loop in GROUP_LOOPS[1:] for method in METHODS),
    *("step time", "triton", "device memory"),
)
# The prefixes of the checks that would fail in the same way as these.
DEPENDENTS = {"init": CHECKS, "process group": (*GROUP_LOOPS, "step time")}
Show = Callable[[list[Finding]], list[Finding]]  # prints findings as they come, and returns them


@contextlib.contextmanager
def deadline(check: str, seconds: int) -> Iterator[None]:
    """End the job and name the check if it hangs or raises in the doctor's own ranks."""
    error = Timeout(f"FAIL  {check}: {HANGS.format(seconds)}")
    timer = threading.Timer(seconds, exit_hooks.fail, (error, launch.identity().rank))
    timer.start()
    try:
        yield
    except Exception as cause:
        raise Error(f"FAIL  {check}: {cause}") from cause
    finally:
        timer.cancel()


def gather_facts(directory: str, seconds: int) -> list[Facts]:
    with deadline(f"MPI or the directory {directory!r}", START_SECONDS + seconds):
        return list(facts.gather(directory))


def gather(ranks: list[Facts], seconds: int, show: Show) -> list[Finding]:
    """Run each check for at most `seconds`. Files are kept only after a failure. Collective."""
    for name in "world", "gpus", "directory":
        if checks.CHECKS[name](ranks)[0] == "FAIL":
            return show(skip(CHECKS, name))
    world = launch.load_mpi().COMM_WORLD
    folder = Path(ranks[0].directory, world.bcast(f"mpitrain-doctor-{os.urandom(4).hex()}"))
    run = partial(run_nested, ranks, folder, seconds, show)
    findings = nested_launch.on_rank_zero(ranks, run, len(CHECKS), launch_seconds(seconds))
    findings = findings or run_in_place(ranks, folder, seconds, show)
    if world.rank == 0:
        findings += show([nccl_network(ranks, folder)])
        if any(finding.verdict == "FAIL" for finding in findings):
            findings += show([Finding("training", "FAIL", f"the logs and stacks are in {folder}")])
        else:
            shutil.rmtree(folder, ignore_errors=True)
    return list(world.bcast(findings))


def skip(names: Iterable[str], failed: str) -> list[Finding]:
    return [Finding(name, "SKIP", f"{failed!r} has failed") for name in names]


def launch_seconds(seconds: int) -> int:
    return START_SECONDS + len(CHECKS) * seconds


def settings(folder: Path) -> dict[str, str]:
    return {
        "NCCL_DEBUG": "INFO",
        "NCCL_DEBUG_SUBSYS": "INIT,NET",
        "NCCL_DEBUG_FILE": str(folder / "nccl.%h.%p.log"),
        "NVIDIA_TF32_OVERRIDE": "0",  # some containers turn on TF32, which exceeds the tolerance
    }


def run_in_place(ranks: list[Facts], folder: Path, seconds: int, show: Show) -> list[Finding]:
    """Run the checks in the doctor's own ranks, as in a container without srun. Collective."""
    cause = "new ranks do not start on all nodes, so a crash or hang ends this report"
    findings = show([Finding("nested launch", "SKIP", cause)])
    filesystem.revalidate(folder)
    for name, value in settings(folder).items():
        os.putenv(name, value)
    for name in CHECKS:
        with deadline(name, seconds), contextlib.redirect_stdout(sys.stderr):
            finding = training_trial.run_check(name, folder, seconds, len(ranks[0].gpus))
        findings += show([finding])
    with deadline("exit", seconds):
        training_trial.finish()
    return findings


def run_nested(
    ranks: list[Facts], folder: Path, seconds: int, show: Show, env: dict[str, str]
) -> list[Finding]:
    """Return the findings, or none if no launch reaches all nodes."""
    folder.mkdir()
    launcher = nested_launch.find_launcher(ranks, env | settings(folder), SECONDS)
    if isinstance(launcher, str) or launcher.size < len(ranks):
        return []
    findings: list[Finding] = []
    while pending := [check for check in CHECKS if all(check != x.check for x in findings)]:
        (part := folder / f"from-{len(findings)}").mkdir()
        arguments = ["training", str(part), str(seconds), str(len(ranks[0].gpus)), *pending]
        with follow(part / "findings.jsonl", show) as finished:
            passed, cause = launcher.run(TRIAL, arguments, launch_seconds(seconds), part / "log")
        findings += finished
        if not passed:
            cause = HANGS.format(seconds) if any(read_files(part, "stack.*")) else cause
            findings += show(blame(pending[len(finished) :] or ["exit"], cause))
    return findings


@contextlib.contextmanager
def follow(path: Path, show: Show) -> Iterator[list[Finding]]:
    """Show and collect the findings that a trial appends to `path`."""
    findings: list[Finding] = []
    done = threading.Event()

    def read() -> None:
        last = False
        while not last:
            last = done.wait(1)
            lines = path.read_text().split("\n")[len(findings) : -1]
            findings.extend(show([Finding(*json.loads(line)) for line in lines]))

    path.touch()
    with ThreadPoolExecutor(1) as pool:
        reader = pool.submit(read)
        try:
            yield findings
        finally:
            done.set()
        reader.result()


def blame(unfinished: list[str], cause: str) -> list[Finding]:
    """Fail the first of these checks, and skip those that depend on it."""
    failed, *rest = unfinished
    cause = re.sub(r"^crashes: exit code \d+: (?=.*Timeout: )", "hangs: ", cause)
    dependents = DEPENDENTS.get(failed, failed.partition(",")[0] if "dense" in failed else ())
    skipped = skip((name for name in rest if name.startswith(dependents)), failed)
    return [Finding(failed, "FAIL", cause), *skipped]


def read_files(folder: Path, pattern: str) -> Iterator[str]:
    filesystem.LookupCache(str(folder)).refresh()  # other nodes have written them
    return (path.read_text(errors="replace") for path in folder.glob(pattern))


def nccl_network(ranks: list[Facts], folder: Path) -> Finding:
    """Report the networks that NCCL's logs name."""
    if not ranks[0].gpus:
        return Finding("nccl network", "SKIP", "no NVIDIA or AMD GPU; see 'transport' for MPI")
    if len({rank.host for rank in ranks}) == 1:
        return Finding("nccl network", "SKIP", "one node")
    logs = read_files(folder, "nccl.*.log")
    names = sorted({name for log in logs for name in find_networks(log)})
    if not names:
        return Finding("nccl network", "SKIP", "cannot tell: NCCL's log names no network")
    found = ", ".join(names)
    ports = [port for rank in ranks for port in rank.rdma_ports]
    ports += [port for rank in ranks for port in rank.ports if port.startswith("hsn")]  # Slingshot
    if "TCP" in found and ports:
        remedy = "load the site's network plugin for NCCL; check NCCL_NET and NCCL_IB_DISABLE"
        if "Socket" not in found:
            remedy = "load the site's libfabric; check FI_PROVIDER, and what `fi_info -l` lists"
        return Finding("nccl network", "FAIL", f"{found}, although {ports[0]} is active", remedy)
    return Finding("nccl network", "PASS", found)


def find_networks(log: str) -> Iterator[str]:
    """Yield the networks in one rank's log. libfabric's plugin has one name for all providers."""
    providers = re.findall(r"Selected provider is ([\w;]+)", log, re.IGNORECASE)
    for name in re.findall(r"Using network (.*\S)", log):
        if name == "Socket":
            yield "Socket (TCP)"
        elif providers and re.search("libfabric|ofi", name, re.IGNORECASE):
            is_tcp = providers[-1].partition(";")[0] in TCP_PROVIDERS
            yield f"{name} over {providers[-1]}" + (" (TCP)" if is_tcp else "")
        else:
            yield name
