"""Run a Slurm job through a plan of faults, and check its recovery from each.

    plan = Plan(nodes=2, faults=[Fault(KILL, "forward", rank=1, step=9)])
    trial = Trial(slurm, folder, plan)
    trial.run()
    verdicts = trial.check(undisturbed(slurm, other_folder, plan.nodes, plan.steps))

`programs/faulty.py` injects the faults and records what every rank does. The checks compare these
events and the job's log with the plan, and with a run that had no fault.
"""

import itertools
import json
import re
import sys
from typing import NamedTuple

import small_venv
from slurm.job import ENDED, HERE
from slurm.programs.faulty import GLOBAL_BATCH, PERIOD, SAMPLES, SAVES, read_events

KILL, STOP, LOSS = KINDS = ("kill -9", "SIGSTOP", "node loss")
RECOVERY = ("start-up", "load")  # before MPI_Init, and when half of the state is loaded
MOMENTS = ("forward", "backward", "shared save", "background save", "snapshot", *RECOVERY)
SHORT_TIMEOUT = 15  # seconds; only in starts that are to end by it, and not while torch is imported
HANGS = 240  # seconds between two faults after which the job is taken to hang
STAGED = "/dev/shm/staged-$SLURM_JOB_ID"
CAUSES = {
    KILL: r"^rank {rank} of \d+ on {host} (was ended by SIGKILL|exited silently)",
    STOP: r"^rank {rank} of \d+ on {host} hangs",
    LOSS: r"^{host} is lost|^leaving out {host}:",
}


class Fault(NamedTuple):
    """One fault. Without a timeout, only Slurm notices the loss of a node."""

    kind: str
    moment: str
    rank: int  # modulo the number of ranks at that time
    step: int = 0  # 0 for the moments of RECOVERY; a save has to be at a step of SAVES
    timeout: float | None = None


class Plan(NamedTuple):
    """A job with one rank on each node, and its faults in order."""

    nodes: int
    faults: list
    spare_nodes: int = 0
    min_nodes: int = 2
    stage_env: bool = False

    @property
    def steps(self):
        """Whole epochs, with at least one after the last fault."""
        epoch = SAMPLES // GLOBAL_BATCH
        return (max(fault.step for fault in self.faults) // epoch + 2) * epoch


class Verdict(NamedTuple):
    """The result of one fault, or with `fault` None of the whole job."""

    fault: Fault | None
    problems: list
    remedy: str = ""  # restart, spare node, fewer nodes or requeue
    seconds: float | None = None  # until the next step, if the next start has made one


def draw_faults(random):
    """Yield `(kind, moment)` without end: all pairs in random order, then all again."""
    pairs = list(itertools.product(KINDS, MOMENTS))
    while True:
        yield from random.sample(pairs, len(pairs))


def place_faults(random, pairs):
    """Return a Fault for each pair, each in a later period of SAVES than the one before."""
    pairs = list(pairs)
    first = next((i for i, (_, moment) in enumerate(pairs) if moment not in RECOVERY), None)
    pairs.insert(0, (KILL, "forward") if first is None else pairs.pop(first))
    faults = []
    for period, (kind, moment) in enumerate(pairs, 1):
        phases = [phase for phase, how in SAVES.items() if how == moment] or range(PERIOD)
        step = 0 if moment in RECOVERY else period * PERIOD + random.choice(phases)
        short = kind == STOP or (kind == LOSS and random.random() < 0.5)
        # The loss of rank 0's node always requeues, so it is drawn less often.
        rank = random.choice([0, 1, 1, 5, 5] if kind == LOSS else range(6))
        faults.append(Fault(kind, moment, rank, step, SHORT_TIMEOUT if short else None))
    return faults


def submit(slurm, folder, nodes, steps, faults=(), words=(), stage_env=False):
    """Submit programs/faulty.py from `folder`; return the Job and its directory for snapshots."""
    folder.mkdir(exist_ok=True)
    plan = {"steps": steps, "faults": [fault._asdict() for fault in faults]}
    (folder / "plan.json").write_text(json.dumps(plan))
    (folder / "events.jsonl").touch()
    local = f"/dev/shm/snapshots-{folder.name}"
    program = [str(HERE / "programs" / "faulty.py"), "{run_dir}", local]
    env = {"MPITRAIN_TIMEOUT": str(SHORT_TIMEOUT)}  # for the launcher: the ranks set their own
    keys = {"program": program, "env": env, "directives": ["--exclusive"]}
    if stage_env:
        keys |= {"python": str(small_venv.create(folder / "env")), "stage_env": STAGED}
    return slurm.submit(folder, 0, nodes, 60, words, **keys), local


def undisturbed(slurm, folder, nodes, steps):
    """Return {step: checksum of the parameters} of a job without faults, restarts or resumption."""
    job, _ = submit(slurm, folder, nodes, steps)
    job.wait("COMPLETED")
    events = read_events(folder / "events.jsonl")
    return {event["step"]: event["parameters"] for event in events if event["kind"] == "step"}


class Trial:
    """A job with the faults of a Plan: `run` it, then `check` it."""

    def __init__(self, slurm, folder, plan):
        self.slurm, self.plan = slurm, plan
        self.lost = []  # names of nodes
        self.batch_hosts = {}  # number of a node loss among the faults: the batch host then
        self.problems = []  # of the whole job
        words = [f"--max-restarts={len(plan.faults) + 2}"]  # see Job.restarts for the 2
        words += [f"--spare-nodes={plan.spare_nodes}", f"--min-nodes={plan.min_nodes}"]
        self.job, self.local = submit(
            slurm, folder, plan.nodes, plan.steps, plan.faults, words, plan.stage_env
        )

    def events(self, kind, start=None):
        """Return the events of one kind so far, of all starts or of one."""
        events = read_events(self.job.folder / "events.jsonl")
        return [e for e in events if e["kind"] == kind and start in (None, e["start"])]

    def run(self):
        """Take the nodes away as planned, wait for the job's end, and bring them back."""
        job = self.job
        try:
            for number, fault in enumerate(self.plan.faults):
                self._wait(lambda n=number: len(self.events("fault")) > n, f"{fault}", 0.1)
                if fault.kind == LOSS:
                    self.batch_hosts[number] = job.show("BatchHost")
                    self.lost.append(self.events("fault")[number]["host"])
                    self.slurm.lose(self.lost[-1].removeprefix("node"))
            self._wait(lambda: job.show("JobState") in ENDED, "the end", 1.0)
            self.problems += self._check_end()
        except (AssertionError, RuntimeError) as error:  # a hang, or a command that has failed
            self.problems.append(str(error).partition("\n")[0])
            self.slurm.run("scancel", job.number)
        finally:
            for host in self.lost:
                self.slurm.find(host.removeprefix("node"))

    def _wait(self, happened, what, every):
        self.job.until(happened, what, every, HANGS)

    def _check_end(self):
        """Yield what is wrong with the state that the job has left behind."""
        job = self.job
        if (state := job.show("JobState")) != "COMPLETED" or job.outcome()[:1] != ["done"]:
            yield f"the job is {state}, with the outcome {job.outcome()}"
        for host in sorted({event["host"] for event in self.events("start")} - set(self.lost)):
            if files := self.slurm.files(host.removeprefix("node"), self.local):
                yield f"snapshots are left on {host}: {files}"
        report = self.slurm.run(sys.executable, "-m", "mpitrain", "report", job.out)
        requeues = {event["start"]: event["requeues"] for event in self.events("start")}
        restarts = len(requeues) - len(set(requeues.values()))
        if (counts := re.findall(r"^(\d+) restart", report, re.MULTILINE)) != [str(restarts)]:
            yield f"the report counts {counts} restarts, not {restarts}"

    def check(self, reference):
        """Return a Verdict for each fault, and one for the job. reference: see `undisturbed`."""
        happened, log = self.events("fault"), self.job.log.read_bytes()
        starts = list(dict.fromkeys(event["start"] for event in self.events("start")))
        verdicts = []
        for number, (remedy, size) in enumerate(self._expect_remedies(len(happened))):
            fault, event, following = self.plan.faults[number], *[*happened, None][number:][:2]
            text = log[event["log_bytes"] : following and following["log_bytes"]].decode()
            last = starts.index(following["start"]) if following else len(starts) - 1
            later = starts[starts.index(event["start"]) + 1 : last + 1]
            problems = [*self._check_report(number, event, text, remedy, len(later))]
            seconds = None
            if later:
                problems += self._check_start(event, later[-1], remedy, size)
                steps = self.events("step", later[-1])
                seconds = steps[0]["time"] - event["time"] if steps else None
            verdicts.append(Verdict(fault, problems, remedy, seconds))
        verdicts += [Verdict(fault, ["not reached"]) for fault in self.plan.faults[len(happened) :]]
        problems = self.problems + [*self._check_history(starts, reference)]
        return [*verdicts, Verdict(None, problems)]

    def _expect_remedies(self, count):
        """Yield what has to follow each of the first faults, and the number of ranks then."""
        plan, lost = self.plan, iter(self.lost)
        live = allocated = plan.nodes + plan.spare_nodes
        for number, fault in enumerate(plan.faults[:count]):
            remedy = "restart"
            if fault.kind == LOSS:
                live -= 1
                remedy = "spare node" if live >= plan.nodes else "fewer nodes"
                if next(lost) == self.batch_hosts[number] or live < plan.min_nodes:
                    remedy, live = "requeue", allocated
            yield remedy, min(live, plan.nodes)

    def _check_report(self, number, event, text, remedy, starts):
        """Yield what is wrong with the number of starts after a fault, and with its log `text`."""
        fault = self.plan.faults[number]
        crashes = text.count("Fatal Python error: Segmentation fault") * ("in load_mpi" in text)
        if not 1 <= starts <= 1 + crashes:  # see Job.restarts
            yield f"{starts} starts have followed"
        lines = re.findall(r"^mpitrain launch: (.*)", text, re.MULTILINE)
        restarts = sum(bool(re.match(r"restart \d+ of", line)) for line in lines)
        if restarts != max(0, starts - (remedy == "requeue")):
            yield f"{restarts} restarts are reported: {lines}"
        cause = CAUSES[fault.kind].format(**event)
        if fault[:2] == (STOP, "start-up"):  # on another node than the launcher's, nobody knows who
            cause += "|Timeout: MPI_Init has not returned"
        has_launcher = event["host"] != self.batch_hosts.get(number)
        if has_launcher and not any(re.search(cause, line) for line in lines):
            yield f"no match of {cause!r} in {lines}"

    def _check_start(self, fault, start, remedy, size):
        """Yield what is wrong with the start that follows the event `fault`."""
        before, after = (self.events("start", each)[0] for each in (fault["start"], start))
        found = after["size"], after["requeues"] - before["requeues"]
        if found != (size, remedy == "requeue"):
            yield f"expected {remedy} with {size} ranks; ranks and requeues are {found}"
        loaded = self.events("loaded", start)
        saved = [event for event in self.events("saved") if event["time"] < after["time"]]
        # A requeued job has other nodes, or its snapshots were removed when it ended.
        kept = [
            event["step"]
            for event in saved
            if SAVES[event["step"] % PERIOD] != "snapshot"
            or self.events("start", event["start"])[0]["requeues"] == after["requeues"]
        ]
        for event in loaded:
            if event["step"] < (newest := max([event["newest"], *kept])):
                yield f"rank {event['rank']} has resumed from step {event['step']}, not {newest}"
            if event["old"]:
                yield f"old processes, or snapshots of an ended launch, are left: {event['old']}"

    def _check_history(self, starts, reference):
        """Yield what is wrong with the steps that no later start has done again."""
        history = []
        for start in starts:
            for loaded in self.events("loaded", start)[:1]:
                history = [event for event in history if event["step"] <= loaded["step"]]
            history += self.events("step", start)
        for epoch in range(self.plan.steps * GLOBAL_BATCH // SAMPLES):
            samples = [i for event in history if event["epoch"] == epoch for i in event["samples"]]
            if sorted(samples) != list(range(SAMPLES)):
                yield f"epoch {epoch} has the samples {sorted(samples)}"
                return
        has_shrunk = False
        for step in range(1, self.plan.steps + 1):
            checksums = [event["parameters"] for event in history if event["step"] == step]
            has_shrunk |= len(checksums) < self.plan.nodes
            if len(set(checksums)) != 1:
                yield f"the ranks have different parameters after step {step}"
                return
            if not has_shrunk and checksums[0] != reference[step]:
                yield f"the parameters after step {step} are not those of the undisturbed run"
                return
