"""`mpitrain jobs`: look at a run, or ask it for something, by the files in its run directory.

No rights in the batch system are needed, only the directory.
"""

import os
import time

from mpitrain import config
from mpitrain.cli.common import shared_run
from mpitrain.cli.common.args import Parser
from mpitrain.cli.launcher import history, logs, why
from mpitrain.errors import UsageError
from mpitrain.executors.watchdog.status import fate, is_overdue
from mpitrain.runtime import records
from mpitrain.runtime.preemption import lifecycle, outcome
from mpitrain.shared_run.store import STOPPED
from mpitrain.utils import filesystem

LINES = 20  # that `tail` shows
OF_A_RUN = ("logs", "rank.0", "batch-job", "preflight")  # the last two exist before the launch
REQUESTS = {lifecycle.STOPPING: "; asked to stop",
            lifecycle.WARNED: "; asked to stop for a requeue"}


def main(argv):
    """Run `mpitrain jobs VERB RUN`; return its exit code. Raises UsageError."""
    parser = Parser(prog="mpitrain jobs", description=__doc__)
    parser.add_argument("verb", metavar="{" + ",".join(VERBS) + "}",
                        help="status: progress and outcome; tail: the last output of a rank; why: "
                        "the last activity of each rank; stop: ask the program to save and exit; "
                        "save-now: ask it to save and continue")
    parser.add_argument("run", help="the run directory: --run-dir of `mpitrain launch`; for "
                        "status and stop, also the directory of a shared run")
    parser.add_argument("--rank", type=int, default=0, help="with tail: the rank to show")
    parser.add_argument("--lines", type=int, default=LINES, help="with tail: how many lines")
    options = parser.parse(argv)
    config.check_names([options.verb], VERBS, what="verb")
    shared = shared_run.is_shared_run(options.run)
    if shared and options.verb == "status":
        print("\n".join(shared_run.read(options.run)[0]))
    elif shared and options.verb == "stop":
        _ask(STOPPED, "running jobs end their round and leave; queued jobs train nothing")(options)
        print(shared_run.TO_CONTINUE)
    else:
        _check(options.run)
        VERBS[options.verb](options)
    return 0


def _check(run):
    """Refuse what no launch has used; an empty directory may be that of a launch to come."""
    if not os.path.isdir(run):
        raise UsageError(f"{run!r} is no directory; give the --run-dir of the launch")
    there = set(os.listdir(run))
    if there and not there & {*OF_A_RUN, outcome.OUTCOME, outcome.STARTS, records.STOP}:
        if shared_run.is_shared_run(run):
            raise UsageError(f"{run!r} is a shared run, which takes only status and stop; give "
                             "the run directory of one of its jobs")
        raise UsageError(f"{run!r} is not the run directory of a launch; give its --run-dir")


def _why(options):
    print("\n".join(why.report(options.run)))


def _status(options):
    print("\n".join(status(options.run, time.time())))


def status(run, now):
    """Return the lines of `mpitrain jobs status`, from the files of the run."""
    left = outcome.read(run)
    left = left and outcome.overruled(left, outcome.asked(run))
    began = outcome.starts(run)
    step, seconds = outcome.read_saved(run)
    seen = records.Reader(run).look()
    pages = why.pages(run)
    state = _describe_outcome(left) if left else _describe_activity(run, seen, pages, now)
    lines = [f"outcome   {state}"]
    if step:
        lines.append(f"saved     step {step}" + f", {seconds:.1f} s a save" * (seconds >= 0.05))
    if began:
        lines.append(f"starts    {len(began)}, from step {', '.join(map(str, began))}")
    if hosts := sorted({process.host for process in seen.processes.values()}):
        ended = f", {len(seen.ended)} ended regularly" if left or seen.ended else ""
        lines.append(f"ranks     {len(seen.processes)} started on {', '.join(hosts)}{ended}")
    if restarts := history.restarted(history.read(run)):
        lines.append(f"restarts  {len(restarts)}, the last because {restarts[-1].cause}")
    steps = {page["step"] for page in pages.values() if page.get("step") is not None}
    if steps and not (left and len(seen.ended) == len(seen.processes)):  # pages lag behind the end
        last = max(page["time"] for page in pages.values())
        span = f"{min(steps)} to {max(steps)}" if len(steps) > 1 else min(steps)
        lines.append(f"last seen step {span}, {max(0.0, now - last):.0f} s ago")
    lines += [f"failed    rank {f.rank} on {f.host}: {f.kind or 'exit'}: {f.message}"
              for f in sorted(seen.failures.values(), key=lambda f: f.time)[:3]]
    return lines


def _describe_outcome(left):
    code = f"(exit code {left.code})"
    if left.verdict == outcome.STOP and left.why.startswith(lifecycle.STOPPING):
        return f"stopped on request {code}{left.why.removeprefix(lifecycle.STOPPING)}"
    return f"{left.verdict} {code}: {left.why}".rstrip(": ")


def _describe_activity(run, seen, pages, now):
    """Say whether a run without an outcome is alive, by its ranks' status pages."""
    if any(not is_overdue(page, now) and fate(page) != "gone" for page in pages.values()):
        activity = "running"
    elif pages:
        silence = max(0.0, now - max(page["time"] for page in pages.values()))
        activity = f"none: no rank has reported for {silence:.0f} s, so the job may be lost"
    elif seen.processes:  # they are still starting, or do not use mpitrain
        activity = "none yet: the ranks have started, and report no status"
    else:
        activity = "none yet: no rank has reported its start"
    return activity + REQUESTS.get(outcome.state(run), "")


def _tail(options):
    path = logs.path(os.path.join(options.run, "logs"), options.rank)
    try:
        lines = logs.last_lines(path, options.lines)
    except FileNotFoundError:
        raise UsageError(f"rank {options.rank} has printed nothing: there is no {path}") from None
    except OSError as error:
        raise UsageError(f"cannot read {path!r}: {error.strerror}") from None
    print("".join(f"{line}\n" for line in lines), end="")


def _ask(name, what):
    def ask(options):
        try:
            filesystem.replace_file(os.path.join(options.run, name), b"")
        except OSError as error:
            raise UsageError(f"cannot write {name!r} in {options.run!r}: {error.strerror}; run "
                             "this as a user who may write there") from None
        print(f"asked: {what}")
    return ask


def _save_now(options):
    """Ask for a save, unless the program would not notice."""
    if left := outcome.read(options.run):
        raise UsageError(f"the run in {options.run!r} has ended as {left.verdict!r}, so no program "
                         "is there to save")
    if not outcome.noted(options.run, outcome.SAVES_ON_REQUEST):
        raise UsageError(f"the program in {options.run!r} cannot save on request, or has not made "
                         "a step yet: it must save when mpitrain.should_save() returns True, in a "
                         "loop that calls should_stop(); `mpitrain jobs stop` saves and ends it")
    _ask("save", "save at the next step")(options)


VERBS = {"status": _status, "tail": _tail, "why": _why,
         "stop": _ask(records.STOP, "save and end at the next step"),
         "save-now": _save_now}
