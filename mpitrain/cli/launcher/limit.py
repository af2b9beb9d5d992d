"""When does this batch job end? Asked once, by the launcher, of whichever batch system it is in.

The ranks are told by MPITRAIN_JOB_END: they ask nobody. Slurm's answer was tried; those of PBS Pro,
Torque and LSF are read as their manuals print them.
"""

import re
import subprocess
import time

from mpitrain import config
from mpitrain.runtime import launch

ASK_SECONDS = 10  # a busy scheduler must not keep a job from starting

# batch system: how it is asked about job {}
QUESTIONS = {
    "slurm": ("squeue", "--noheader", "--format=%e", "--jobs={}"),
    "pbs": ("qstat", "-f", "{}"),
    "lsf": ("bjobs", "-noheader", "-o", "time_left", "{}"),
}


def job_end():
    """Return when this job is ended, in seconds since the epoch, or None if nobody knows."""
    system, job = launch.batch_job()
    given = launch.job_end(names=["MPITRAIN_JOB_END"])
    if system and launch.launch_name():  # a rank of another job may have submitted this one,
        given = None                     # with what it was told itself
    # Slurm's variable comes last: it keeps its value when the limit is changed.
    return given or _ask(system, job) or launch.job_end(names=["SLURM_JOB_END_TIME"])


def _ask(system, job):
    if not system:
        return None
    try:
        told = subprocess.run([word.format(job) for word in QUESTIONS[system]], check=False,
                              capture_output=True, text=True, errors="replace",
                              timeout=ASK_SECONDS, stdin=subprocess.DEVNULL,
                              env=config.child_environment(["SLURM_TIME_FORMAT"])).stdout
    except (OSError, subprocess.TimeoutExpired):
        return None
    return READERS[system](told, time.time())


def of_squeue(text, now):
    """Return the end in squeue's '2026-01-31T10:00:00', local time."""
    try:
        return time.mktime(time.strptime(text.strip(), "%Y-%m-%dT%H:%M:%S"))
    except ValueError:
        return None


def of_qstat(text, now):
    """Return the end from the walltimes, asked for and used, in the output of `qstat -f`."""
    asked = re.search(r"Resource_List\.walltime = (\d+):(\d+):(\d+)", text)
    used = re.search(r"resources_used\.walltime = (\d+):(\d+):(\d+)", text)
    if not asked:
        return None
    return now + _seconds(asked) - (_seconds(used) if used else 0)


def of_bjobs(text, now):
    """Return the end from LSF's time left, '12:34 L': hours and minutes."""
    left = re.match(r"\s*(\d+):(\d+)", text)
    return now + 3600 * int(left[1]) + 60 * int(left[2]) if left else None


def _seconds(match):
    hours, minutes, seconds = map(int, match.groups())
    return 3600 * hours + 60 * minutes + seconds


READERS = {"slurm": of_squeue, "pbs": of_qstat, "lsf": of_bjobs}
