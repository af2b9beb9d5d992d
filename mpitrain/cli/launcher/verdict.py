"""Decide what became of a launch: what its ranks left, and what the launcher saw.

The ranks know best whether all steps are done, unless they fail afterwards. A rank or node that was
lost, or an error of communication, is a reason to run the job again. An exception of the program
is not.
"""

import uuid

from mpitrain.cli.launcher.output import say
from mpitrain.runtime import launch, records, relay
from mpitrain.runtime.cause import is_program_fault
from mpitrain.runtime.preemption import outcome, resumes
from mpitrain.runtime.preemption.outcome import DIVERGED, DONE, FAILED, REQUEUE, STOP, Outcome

NO_CAUSE = "ended with exit code {}; no rank left a cause"


def begin(run_dir):
    """Forget an earlier launch's outcome, and note that a new one starts."""
    outcome.clear(run_dir)
    outcome.note_start(run_dir)


def count_requeues(run_dir):
    """Return the variables by which the ranks know an automatic restart under any scheduler."""
    if launch.is_requeued() is None:
        return {}
    name, _, count = outcome.noted(run_dir, outcome.REQUEUES).partition(" ")
    if launch.is_requeued() and count.isdecimal():
        count = str(int(count) + 1)
    else:
        name, count = uuid.uuid4().hex, "0"
    outcome.replace(run_dir, outcome.REQUEUES, f"{name} {count}")
    return {"MPITRAIN_REQUEUE_ID": name, "MPITRAIN_REQUEUE_COUNT": count}


def settle(job, code, restarted=False):
    """Leave the outcome of an ended Job, whose exit code is `code`; return the launcher's own."""
    ended_by_us = job.ending[2] if job.ending else ""
    left, step = outcome.read(job.run_dir), outcome.read_saved(job.run_dir)[0]
    heeded = outcome.noted(job.run_dir, outcome.HEEDED)
    request = outcome.asked(job.run_dir)
    # Ranks that do not run through `mpitrain.start` leave no records of how they took a request.
    asked = acted_on(request, bool(heeded) or not job.records.processes,
                     outcome.noted(job.run_dir, outcome.EXIT_CODE))
    first = decide(left, code, job.first, job.records.failures, ended_by_us, asked,
                   heeded == outcome.SIGNALLED)
    stopped = request and first.verdict in (STOP, REQUEUE)
    unsaved = stopped and outcome.starts(job.run_dir)[-1:] == [step]
    # A program that has taken the request, and of which no step is known, may save by itself.
    if unsaved and (step or heeded == outcome.UNHANDLED):
        say(f"this stop saved nothing{f' after step {step}' if step else ''}; to keep the last "
            "steps, save when mpitrain.should_stop() returns True")
    elif code == 0 and left is None and step and request and asked:
        say(f"stopped as asked; step {step} is saved")
    if code == 0 and left is None and request and not asked:
        say("the program did not act on the request to stop and has finished; "
            "one that stops early exits with code 75 or 76")
    if code == 0 and left is None and not (restarted or unsaved) and outcome.was_idle(job.run_dir):
        last = (records.steps_at_end(job.run_dir, 0) or {}).get("last_step", step)
        advice = f"the next start repeats those up to {last}; save at the end" if last > step else (
            "if the program trained, save at its end; if not, raise the number of steps or epochs, "
            "or use a new checkpoint directory for a new run")  # steps of plain DDP are not counted
        say(f"no step after {step}, which was loaded, has been saved: {advice}")
    size = len(job.records.processes)
    if code == 0 and not (request or asked) and records.ended_alone(job.run_dir, size):
        say(f"the {size} ranks ran as independent copies; to train together, call mpitrain.init() "
            "or torch.distributed.init_process_group(), or give Accelerate cpu=True")
    first = outcome.overruled(first, request)
    planned = code == 0 or (request is not None and request.verdict == REQUEUE)
    if first.verdict == REQUEUE and planned and not step:  # it may write checkpoints of its own
        outcome.note_requeued(job.run_dir)
    if first.verdict == REQUEUE and code == 0 and not (request or left):
        resumes.note_unasked_exit(job.run_dir)
    result = outcome.worth_another(first, outcome.counted_starts(job.run_dir), step)
    if reason := resumes.why_to_stop(job.run_dir):
        resumes.reset(job.run_dir)  # for the next job, which a person starts
        if result.verdict in (REQUEUE, STOP):  # a batch script requeues a stop by preemption
            result = Outcome(STOP, reason)
    result = outcome.record(job.run_dir, result)
    if relay.unwritten(job.run_dir):
        say(f"no space is left in {str(job.run_dir)!r}, so its logs and records are incomplete; "
            f"the outcome is {result.verdict}")
    if result != first:
        say(result.why)
    if result.verdict == DIVERGED:  # LSF, and scripts that go by the code, would requeue after 75
        return result.code
    return code or result.code


def acted_on(request, heeded, exit_code):
    """Return the Outcome for which the program has stopped early, None if it has not. Pure.

    request: the Outcome that was asked for, or None; heeded: the program has learnt of it;
    exit_code: '75' or '76' if the program exited with that, else ''.
    """
    if not exit_code:
        return request if heeded else None
    verdict = REQUEUE if exit_code == str(outcome.CODES[REQUEUE]) else STOP
    if request is not None and request.verdict in (verdict, STOP):
        return request
    return Outcome(verdict, f"the program exited with code {exit_code}")


def decide(left, code, cause, failures, ended_by_us, asked=None, signalled=False):
    """Return the Outcome of a launch. Pure.

    left: the Outcome that the ranks left, or None; code: the launcher's own exit code; cause: the
    Cause it named, or None; failures: {rank: Failure}; ended_by_us: why the launcher ended the job
    itself, '' if it did not; asked: see `acted_on`. Ranks that left no outcome then ended because
    of that, as far as can be known: if they had just done all their steps, the next start finds
    that out. signalled: the request went to the program's handlers, which stop the ranks in
    different places: failures that follow are taken for a consequence.
    """
    if left is not None and (left.verdict != DONE or code == 0 or ended_by_us or signalled):
        return left
    if ended_by_us:
        return Outcome(STOP, ended_by_us)
    if code == 0:
        return Outcome(DONE) if asked is None else Outcome(asked.verdict,
                                                           asked.why or "asked to stop")
    if signalled and asked is not None:
        return Outcome(asked.verdict, asked.why or "asked to stop")
    if cause is None:
        return Outcome(REQUEUE, NO_CAUSE.format(code))
    text, failure = _text(cause), _failure(cause, failures)
    if failure is None and (cause.code == 0 or cause.code > 128):
        return Outcome(REQUEUE, text)     # it was killed, or is gone with its node
    if failure is not None and not (is_program_fault(failure) or cause.ended_early):
        return Outcome(REQUEUE, text)
    return Outcome(FAILED, text)


def describe(job, code):
    """Return why an ended Job has failed, in one line."""
    if job.lost_nodes:
        return "; ".join(job.lost_nodes.values())
    if job.was_ended:
        return job.ending[2]
    return _text(job.first) if job.first else NO_CAUSE.format(code)


def first_failure(job):
    """Return the Failure that has ended a Job, None if a rank was killed or a node was lost."""
    return None if job.lost_nodes or not job.first else _failure(job.first, job.records.failures)


def _text(cause):
    if cause.rank is None:
        return cause.text
    return f"rank {cause.rank} on {cause.host or 'an unknown host'} {cause.text}"


def _failure(cause, failures):
    failure = failures.get(cause.rank)
    if failure is None and cause.text.startswith("failed"):  # others tell of it
        failure = min(failures.values(), key=lambda failure: failure.time, default=None)
    return failure
