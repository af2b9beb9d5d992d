"""A Slurm of one host, where there is none: sbatch, srun and the like, as commands on PATH.

    with Queue(folder) as queue:
        queue.run("sbatch", "--parsable", "job.sbatch", cwd=there)

A job is held by a process of its own, which starts the batch script, warns it before its time
limit, ends it at the limit, and starts it again after `scontrol requeue`, all in real time. What
Slurm would refuse, or what is not known here, is refused. It is no scheduler: it counts no nodes,
and there are no arrays. srun starts the ranks with this environment's mpiexec, all on this host.

The folder holds N.json for each job; N.requeue where one is to run again; N.TimeLimit and
N.ExcNodeList where they were changed. The commands import little: they are called often.
"""

import json
import os
import re
import signal
import sys
import time

KILL_WAIT = 5.0  # seconds between a SIGTERM and a SIGKILL at the limit
TICK = 0.02
MOST_RESTARTS = 5  # of a job: more, and its script goes round in circles
ENDED = ("COMPLETED", "FAILED", "TIMEOUT")
DIRECTIVES = {
    "job-name",
    "nodes",
    "ntasks-per-node",
    "cpus-per-task",
    "time",
    "output",
    "open-mode",
    "requeue",
    "no-requeue",
    "signal",
}
OF_SRUN = {
    "--ntasks",
    "--mpi",
    "--nodes",
    "--ntasks-per-node",
    "--exclude",
    "--label",
    "--export",
    "--kill-on-bad-exit",
}
# What a rank does first: it becomes one of Slurm's, and every line of its output gets its number.
LABEL = """
for name in ${!KEPT_@}; do export "${name#KEPT_}=${!name}"; unset "$name"; done
export SLURM_PROCID=${OMPI_COMM_WORLD_RANK:-$PMI_RANK}
exec > >(exec sed -u "s/^/$SLURM_PROCID: /") 2> >(exec sed -u "s/^/$SLURM_PROCID: /" >&2)
exec "$@"
"""


class Queue:
    """The commands of a fake Slurm, for as long as the block lasts; at its end no job is left."""

    def __init__(self, folder, environ, mpiexec):
        """mpiexec: the words that start ranks here, all but their number and the program."""
        self.folder = folder
        (folder / "bin").mkdir()
        for name in COMMANDS:
            command = folder / "bin" / name
            command.write_text(f'#!/bin/sh\nexec {sys.executable} -IS {__file__} {name} "$@"\n')
            command.chmod(0o755)
        self.environ = {
            **environ,
            "FAKE_SLURM": str(folder),
            "FAKE_SLURM_MPIEXEC": json.dumps(mpiexec),
            "PATH": f"{folder / 'bin'}{os.pathsep}{environ['PATH']}",
        }

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for path in self.folder.glob("*.json"):
            for group in filter(None, json.loads(path.read_text())["groups"]):
                try:
                    os.killpg(group, signal.SIGKILL)
                except ProcessLookupError:
                    pass

    def run(self, *words, cwd=None):
        """Run a command where this Slurm is found; return its output."""
        import subprocess

        done = subprocess.run(
            [*map(str, words)],
            env=self.environ,
            cwd=cwd,
            text=True,
            timeout=550,
            capture_output=True,
            stdin=subprocess.DEVNULL,
            check=False,
        )
        if done.returncode:
            raise RuntimeError(f"{' '.join(map(str, words))}: {done.stdout}{done.stderr}")
        return done.stdout


def sbatch(*words):
    """Submit the script that is the last of `words`; print the job's number."""
    import subprocess

    after = []
    for word in words[:-1]:
        name, _, value = word.partition("=")
        if name == "--dependency":
            after = [int(number) for number in re.fullmatch(r"afterany:(\d+)", value).groups()]
        elif name != "--parsable":
            sys.exit(f"sbatch: unrecognized option '{word}'")
    folder = os.environ["FAKE_SLURM"]
    # far from those of a real Slurm, which may run beside it in tests/slurm
    number = 1001 + sum(name.endswith(".json") for name in os.listdir(folder))
    script = os.path.abspath(words[-1])
    _write(
        {
            "number": number,
            "script": script,
            "folder": os.getcwd(),
            "after": after,
            "options": directives(script),
            "state": "PENDING",
            "restarts": 0,
            "code": 0,
            "began": 0.0,
            "groups": [],
        }
    )
    subprocess.Popen(
        [sys.executable, "-IS", __file__, "hold", str(number)],
        start_new_session=True,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=open(os.path.join(folder, f"{number}.errors"), "w"),
    )
    print(number)


def directives(script):
    """Return {option: value} of a script's #SBATCH lines, which end at its first command."""
    found = {}
    with open(script, encoding="utf-8") as file:
        for line in file:
            if line.strip() and not line.startswith("#"):
                break
            match = re.match(r"#SBATCH --([\w-]+)(?:=(\S+))?", line)
            if match:
                found[match[1]] = match[2] or ""
    unknown = set(found) - DIRECTIVES
    if unknown:
        sys.exit(f"sbatch: error: not known here: {', '.join(sorted(unknown))}")
    return found


def hold(number):
    """See a job through to its end: what slurmctld and slurmd do for it."""
    job = _read(number)
    while any(_read(other)["state"] not in ENDED for other in job["after"]):
        time.sleep(TICK)
    again = _path(number, "requeue")
    while True:
        job["state"], job["code"] = _attempt(job)
        if not os.path.exists(again) or job["restarts"] == MOST_RESTARTS:
            break
        os.unlink(again)
        job.update(state="PENDING", restarts=job["restarts"] + 1)
        _write(job)
    _write(job)


def _attempt(job):
    """Run the script once; return the state it ends in, and its exit code."""
    import subprocess

    options = job["options"]
    number, before = re.fullmatch(r"B:(\w+)@(\d+)", options["signal"]).groups()
    log = options["output"].replace("%x", options["job-name"]).replace("%j", str(job["number"]))
    job.update(state="RUNNING", began=time.time())
    _write(job)
    with open(os.path.join(job["folder"], log), options["open-mode"][0]) as output:
        script = subprocess.Popen(
            ["bash", job["script"]],
            cwd=job["folder"],
            env=_variables(job),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    job["groups"] = [os.getpid(), script.pid]
    _write(job)
    to_come = [  # how many seconds after the limit, what happens
        (-int(before), lambda: os.kill(script.pid, signal.Signals[f"SIG{number}"])),
        (0.0, lambda: os.killpg(script.pid, signal.SIGTERM)),
        (KILL_WAIT, lambda: os.killpg(script.pid, signal.SIGKILL)),
    ]
    while script.poll() is None:
        if to_come and time.time() - job["began"] - _limit(job) >= to_come[0][0]:
            to_come.pop(0)[1]()
        time.sleep(TICK)
    if len(to_come) < 2:
        return "TIMEOUT", script.returncode
    return ("FAILED" if script.returncode else "COMPLETED"), script.returncode


def _variables(job):
    options = job["options"]
    nodes, per_node = int(options["nodes"]), int(options["ntasks-per-node"])
    told = {
        "JOB_ID": job["number"],
        "JOB_NAME": options["job-name"],
        "JOB_NUM_NODES": nodes,
        "NTASKS_PER_NODE": per_node,
        "NTASKS": nodes * per_node,
        "CPUS_PER_TASK": options["cpus-per-task"],
        "SUBMIT_DIR": job["folder"],
    }
    if job["restarts"]:
        told["RESTART_COUNT"] = job["restarts"]
    return {**os.environ, **{f"SLURM_{name}": str(value) for name, value in told.items()}}


def srun(*words):
    """Become an mpiexec that starts the ranks; Slurm's variables reach them, but not mpiexec."""
    options, program = words[: _program(words)], words[_program(words) :]
    unknown = {word.partition("=")[0] for word in options} - OF_SRUN
    if unknown:
        sys.exit(f"srun: error: not known here: {', '.join(sorted(unknown))}")
    if os.environ.get("SRUN_CPUS_PER_TASK") != os.environ["SLURM_CPUS_PER_TASK"]:
        sys.exit("srun: error: SRUN_CPUS_PER_TASK is not set: every rank would get one core")
    tasks = next(word.partition("=")[2] for word in options if word.startswith("--ntasks="))
    kept = {
        f"KEPT_{name}" if name.startswith("SLURM_") else name: value
        for name, value in os.environ.items()
    }
    argv = [
        *json.loads(os.environ["FAKE_SLURM_MPIEXEC"]),
        "-n",
        tasks,
        "bash",
        "-c",
        LABEL,
        "rank",
        *program,
    ]
    os.execvpe(argv[0], argv, kept)


def _program(words):
    return next(place for place, word in enumerate(words) if not word.startswith("--"))


def squeue(*words):
    """Print when a job is ended: the one question that is answered here."""
    number = re.fullmatch(r"--noheader --format=%e --jobs=(\d+)", " ".join(words))[1]
    job = _read(number)
    end = time.localtime(job["began"] + _limit(job))
    print(time.strftime("%Y-%m-%dT%H:%M:%S", end))


def scancel(*words):
    """Send the script of a job a signal."""
    name, number = re.fullmatch(r"--batch --signal=(\w+) (\d+)", " ".join(words)).groups()
    os.kill(_read(number)["groups"][1], signal.Signals[f"SIG{name}"])


def scontrol(verb, *words):
    """Show a job, ask for it to be run again, or change its time limit."""
    if verb == "show":
        job = _read(words[1])
        print(
            f"JobId={job['number']} JobState={job['state']} Restarts={job['restarts']} "
            f"ExitCode={job['code']}:0 PreemptTime=None "
            f"ExcNodeList={_changed(job['number'], 'ExcNodeList') or '(null)'}"
        )
    elif verb == "requeue":
        job = _read(words[0])
        if "no-requeue" in job["options"] or job["state"] != "RUNNING":
            sys.exit("Requested operation is presently disabled")
        open(_path(words[0], "requeue"), "w").close()
        os.killpg(job["groups"][1], signal.SIGTERM)  # the script, and what it has called: this, too
    elif verb == "update":
        number, name, value = re.fullmatch(
            r"JobId=(\d+) (TimeLimit|ExcNodeList)=(\S+)", " ".join(words)
        ).groups()
        waits = os.path.exists(_path(number, "requeue")) or _read(number)["state"] == "PENDING"
        if name == "ExcNodeList" and not waits:
            sys.exit("slurm_update error: Job is no longer pending execution")
        with open(_path(number, name), "w") as file:
            file.write(value)
    else:
        sys.exit(f"scontrol: {verb}: not known here")


def _limit(job):
    """Return the time limit of a job in seconds."""
    changed = _changed(job["number"], "TimeLimit")
    if changed:
        return 60 * int(changed)
    hours, minutes, seconds = map(int, job["options"]["time"].split(":"))
    return 3600 * hours + 60 * minutes + seconds


def _changed(number, name):
    """Return what a field of a job was changed to, '' if it was not."""
    try:
        with open(_path(number, name)) as file:
            return file.read()
    except FileNotFoundError:
        return ""


def _path(number, kind="json"):
    return os.path.join(os.environ["FAKE_SLURM"], f"{number}.{kind}")


def _read(number):
    with open(_path(number), encoding="utf-8") as file:
        return json.load(file)


def _write(job):
    unfinished = f"{_path(job['number'])}.new"
    with open(unfinished, "w", encoding="utf-8") as file:
        json.dump(job, file)
    os.replace(unfinished, _path(job["number"]))


COMMANDS = {
    "sbatch": sbatch,
    "srun": srun,
    "squeue": squeue,
    "scontrol": scontrol,
    "scancel": scancel,
    "hold": hold,
}

if __name__ == "__main__":
    COMMANDS[sys.argv[1]](*sys.argv[2:])
