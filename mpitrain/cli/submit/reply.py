"""Finds the job's id in the reply of sbatch, qsub or bsub.

Sites wrap these commands, and print greetings and messages before or after the id. sbatch itself
prints a site's message on stderr, with exit code 0 (Slurm, src/sbatch/sbatch.c, main).
"""

import re

QUEUE = {"slurm": "squeue --me", "pbs": "qstat", "lsf": "bjobs"}
_JOB_LINES = {
    # --parsable gives ID or ID;CLUSTER, unless a wrapper drops that option.
    "slurm": re.compile(r"(?:Submitted batch job )?(\d+)(?:;\S*| on cluster \S+)?"),
    "pbs": re.compile(r"(\d+(?:\[\])?(?:\.\S+)?)"),
    "lsf": re.compile(r"Job <(\d+)> is submitted.*"),
}


def parse(scheduler: str, stdout: bytes, stderr: bytes) -> tuple[str, str]:
    """Return the id from the last line that is one, or "", and the rest of the reply."""
    lines = as_text(stdout).splitlines()
    job = ""
    for index in reversed(range(len(lines))):
        if match := _JOB_LINES[scheduler].fullmatch(lines[index].strip()):
            job = match[1]
            del lines[index]
            break
    return job, "\n".join([*lines, as_text(stderr)]).strip()


def as_text(*outputs: bytes | None) -> str:
    """Return the outputs as one text. A greeting may be in any encoding."""
    return "\n".join(output.decode(errors="replace").strip() for output in outputs if output)
