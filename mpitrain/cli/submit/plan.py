"""Decide what a batch script holds: the configuration, the site's profile and the options, merged.

The configuration wins over the profile, an option over both. An unknown key is an error.
"""

import re
import shlex
from dataclasses import MISSING, dataclass, field, fields

from mpitrain import config
from mpitrain.cli.submit import restarts
from mpitrain.errors import UsageError

# scheduler: its template for training, and the end of the script's name
TEMPLATES = {
    "slurm": ("slurm/train.sbatch.j2", ".sbatch"),
    "pbs": ("pbs/train.pbs.j2", ".pbs"),
    "lsf": ("lsf/train.lsf.j2", ".lsf"),
    "local": ("local/mpirun.sh.j2", ".sh"),
}
# what `--kind` may name instead, under Slurm
KINDS = {
    "train": "", "chain": "slurm/chain.sbatch.j2", "preflight": "slurm/preflight.sbatch.j2",
    "bench": "slurm/bench.sbatch.j2", "scaling": "slurm/scaling.sbatch.j2",
    "apptainer": "container/apptainer.sbatch.j2",
}
PBS_KINDS = {"chain": "pbs/train.pbs.j2"}
# what a word of the program may hold: the shell's word for it
PLACES = {"{run_dir}": '"$run_dir"', "{task}": '"$SLURM_ARRAY_TASK_ID"'}
SHARED_PLACES = {**PLACES, "{shared_run}": '"$shared_run"'}
VARIABLE = r"\$[A-Za-z_][A-Za-z0-9_]*|\$\{[A-Za-z_][A-Za-z0-9_]*\}|(?:^|(?<==))~(?=/|\Z)"
# Written as escapes: sbatch refuses a carriage return, bsub reads #BSUB on any line of a script.
UNPRINTABLE = re.compile("[\x00-\x1f\x7f\udc80-\udcff]")
ACCOUNT = {"slurm": ("--account", "-A"), "pbs": ("-A",), "lsf": ("-P",), "local": ()}
# how a value of a type is written in TOML
WRITTEN = {str: 'text in quotes, as "a"', int: "a whole number without quotes, as 4",
           bool: "true or false, without quotes", list: 'a list, as ["a", "b"]',
           dict: 'a table, as {NAME = "value"}'}


@dataclass(frozen=True)
class Site:
    """The profile of a site, jobs/sites/NAME.toml."""

    title: str
    source: str              # where the numbers come from
    tested: bool             # whether anybody ran it there
    scheduler: str           # a key of TEMPLATES
    ranks_per_node: int
    cpus_per_rank: int
    directives: list = field(default_factory=list)  # further lines for the scheduler
    setup: list = field(default_factory=list)       # shell lines before anything runs
    env: dict = field(default_factory=dict)
    launch_by: str = ""      # the launcher's command, with {ranks}, {ranks_per_node} and
                             # {cpus_per_rank} in it; '' for what launch finds
    queues: dict = field(default_factory=dict)  # least number of nodes: the queue of PBS or LSF


@dataclass(frozen=True)
class Run:
    """What is run, the configuration: every field may be given in its file."""

    name: str
    program: list            # its words; {run_dir}: the run directory, {task}: the array's task
    python: str = ".venv/bin/python"
    ranks_per_node: int = 0  # 0: as the site's profile says
    cpus_per_rank: int = 0
    directives: list = field(default_factory=list)
    setup: list = field(default_factory=list)
    env: dict = field(default_factory=dict)
    max_requeues: int = 1000  # in all; without a new step two are the most
    warn_seconds: int = 180  # before the limit
    spare_nodes: int = 0     # nodes beyond those that train
    preflight: bool = True
    run_dir: str = ""        # '': below runs/; $NAME and ~ are expanded, {task} too
    expand: bool = False     # whether $NAME and ~ are expanded in program, env and python
    nodes: int = 1           # unless --nodes is given
    time: str = ""           # as Slurm reads it; unless --time is given
    max_restarts: int = 0    # of the ranks, inside one job
    min_nodes: int = 0       # on which restarted ranks may go on; 0: as many as `nodes`
    standby: str = ""        # modules that the next attempt's ranks import ahead
    stage_env: str = ""      # node-local directory for the environment; expanded like run_dir
    shared_run: str = ""     # the directory of the program's mt.SharedRun; expanded like run_dir


class Quoted(str):
    """A word that is already quoted for the shell."""


def made(kind, table, where):
    """Return a Site or Run from a parsed file; raises UsageError naming the wrong key or value."""
    known = {f.name: f for f in fields(kind)}
    config.check_names(table, known, what=f"key in {where}:")
    for name, f in known.items():
        if name not in table:
            if f.default is MISSING and f.default_factory is MISSING:
                raise UsageError(f"{where} has no {name!r}")
            continue
        if type(table[name]) is not f.type:
            raise UsageError(f"{where}: {name}={table[name]!r} is not of type {f.type.__name__}; "
                             f"give {WRITTEN[f.type]}")
    return kind(**table)


def values(run, site, site_name, nodes, time, kind="train", script="", array=""):
    """Return the values of a template, and its name. Pure; raises UsageError."""
    config.check_choice("scheduler", site.scheduler, TEMPLATES)
    config.check_choice("--kind", kind, KINDS)
    kinds = {"slurm": KINDS, "pbs": PBS_KINDS}.get(site.scheduler, {})
    if kind != "train" and kind not in kinds:
        where = "Slurm or PBS" if kind in PBS_KINDS else "Slurm"
        raise UsageError(f"--kind={kind} needs {where}, but the site {site_name!r} uses "
                         f"{site.scheduler}; leave out --kind, or give another --site")
    if nodes < 1:
        raise UsageError(f"--nodes={nodes}: give at least 1")
    if not re.fullmatch(r"[A-Za-z0-9][\w.-]*", run.name):
        raise UsageError(f"name={run.name!r}: it becomes part of paths; give letters and digits")
    if array and (site.scheduler != "slurm" or kind != "train"):
        raise UsageError(f"--array={array} needs a training job under Slurm; to run one task, "
                         "leave it out, and write a number in place of {task}")
    with_places = [*run.program, run.run_dir, run.stage_env]
    if not array and any("{task}" in str(word) for word in with_places):
        raise UsageError("the program's {task} is a task of an array: give --array, as 0-9")
    if "{run_dir}" in run.run_dir:
        raise UsageError(f"run_dir={run.run_dir!r} refers to itself; give a path")
    if array and run.run_dir and "{task}" not in run.run_dir:
        raise UsageError(f"run_dir={run.run_dir!r}: the tasks of an array would overwrite each "
                         "other; put {task} in it")
    if run.stage_env and kind == "apptainer":
        raise UsageError(f"stage_env={run.stage_env!r}: an image is a single file, which needs no "
                         "staging; leave it out")
    if any(place in run.shared_run for place in SHARED_PLACES):
        raise UsageError(f"shared_run={run.shared_run!r}: give one path for all jobs")
    if run.shared_run and kind in ("scaling", "apptainer"):
        raise UsageError(f"--kind={kind} cannot join a shared run; leave out it or shared_run")
    places = SHARED_PLACES if run.shared_run else PLACES
    directives = [*_site_directives(site, run), *_queue(site, run, nodes), *run.directives]
    _check_text(run, site, site_name, directives)
    env = {name: quote(value, True) if run.expand else value for name, value in run.env.items()}
    per_node = run.ranks_per_node or site.ranks_per_node
    found = {
        "name": run.name, "site": site_name, "tested": site.tested, "script": script,
        "array": array,
        "scheduler": site.scheduler, "kind": kind, "nodes": nodes,
        "ranks_per_node": per_node, "cpus_per_rank": run.cpus_per_rank or site.cpus_per_rank,
        "time": clock(time), "time_hhmm": clock(time).rpartition(":")[0],
        "directives": directives, "setup": [*site.setup, *run.setup],
        "env": {**site.env, **env}, "python": quote(run.python, run.expand),
        "own_run_dir": run.run_dir and quote(run.run_dir, True, places),
        "shared_run": run.shared_run and quote(run.shared_run, True),
        "program": words(run.program, run.expand, places), "preflight": run.preflight,
        "stage_option": run.stage_env and f" --stage-env={quote(run.stage_env, True)}",
        "has_colon": ":" in run.program,
        "max_requeues": run.max_requeues, "warn_seconds": run.warn_seconds,
        **restarts.values(run, site, site_name, nodes, kind),
    }
    found["placement"] = _placement(site, kind, per_node, found["cpus_per_rank"],
                                    found["stage_option"])
    found["launch"] = _launch_line(site, kind, found["placement"])
    return kinds.get(kind) or TEMPLATES[site.scheduler][0], found


def _check_text(run, site, site_name, directives):
    """Refuse what bash cannot hold, and what would become shell code by mistake."""
    for name in [*site.env, *run.env]:
        if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
            raise UsageError(f"env: {name!r} is not the name of a variable; give letters, digits "
                             "and _, and put shell code in setup")
    for key, line in [("--site", site_name), *(("directives", line) for line in directives)]:
        if UNPRINTABLE.search(str(line).replace("\t", " ")):
            raise UsageError(f"{key}: {line!r} has a line break or an unprintable character; "
                             "give one line of text" + " for each" * (key == "directives"))
    texts = {"program": run.program, "python": [run.python], "run_dir": [run.run_dir],
             "setup": [*site.setup, *run.setup], "env": [*site.env.values(), *run.env.values()],
             "launch_by": [site.launch_by], "stage_env": [run.stage_env],
             "shared_run": [run.shared_run]}
    for key, given in texts.items():
        if text := next((text for text in map(str, given) if "\0" in text), None):
            raise UsageError(f"{key}: {text!r} has a NUL character, which no program can be "
                             "given; remove it")


def _site_directives(site, run):
    """Return the site's directives, without its account if the user names one."""
    options = ACCOUNT[site.scheduler]
    named = any(word.startswith(options) for line in run.directives for word in str(line).split())
    per_node = str(run.ranks_per_node or site.ranks_per_node)
    return [str(line).replace("{ranks_per_node}", per_node) for line in site.directives
            if not (named and str(line).startswith(options) and " -" not in line)]


def _queue(site, run, nodes):
    """Return the line that names the queue for so many nodes, if the user names none."""
    if not all(re.fullmatch(r"0|[1-9][0-9]{0,8}", least) for least in site.queues):
        raise UsageError(f"queues={site.queues!r}: give the queue for each least number of nodes, "
                         "as 10 = 'prod'")
    fitting = [int(least) for least in site.queues if int(least) <= nodes]
    if not fitting or any(line.startswith("-q") for line in run.directives):
        return []
    return [f"-q {site.queues[str(max(fitting))]}"]


def _placement(site, kind, per_node, cpus, stage_option):
    """Return the options of `mpitrain launch` that say where and how the ranks start."""
    line = '-n "$ranks"' + stage_option
    if site.launch_by:
        by = site.launch_by.replace("{ranks}", "$ranks").replace("{ranks_per_node}", str(per_node))
        line += f' --by "{by.replace("{cpus_per_rank}", str(cpus))}"'
    elif site.scheduler == "slurm":
        line += ' --nodes "$nodes"'
        if kind == "train":
            line += ' --exclude "$run_dir/exclude"'
    return line


def _launch_line(site, kind, placement):
    """Return the one line that starts the ranks."""
    line = f'"$python" -m mpitrain launch {placement}'
    if kind in restarts.KINDS:  # before bash 4.4, `set -u` refuses an empty array
        line += ' \\\n    ${restart_options[@]+"${restart_options[@]}"}'
    keep = "--keep-stop " if kind != "scaling" and site.scheduler != "local" else ""
    return line + f' \\\n    {keep}--run-dir "$run_dir" "${{program[@]}}"'


def words(program, expand=False, places=PLACES):
    """Return the words as bash reads them inside (...); {run_dir} and {task} become variables."""
    return " ".join(quote(word, expand, places) for word in program)


def quote(word, expand, places=PLACES):
    """Return one word for bash. expand: $NAME, ${NAME} and ~ are variables; nothing else is."""
    pattern = "|".join([*map(re.escape, places), *[VARIABLE] * expand])
    parts = re.split(f"({pattern})", str(word))
    parts[::2] = [text and literal(text) for text in parts[::2]]
    parts[1::2] = [{**places, "~": '"$HOME"'}.get(name, f'"{name}"') for name in parts[1::2]]
    return Quoted("".join(parts) or "''")


def literal(text):
    """Return one line of printable characters that bash reads as exactly `text`."""
    if not UNPRINTABLE.search(text):
        return shlex.quote(text)
    text = text.replace("\\", "\\\\").replace("'", "\\'").replace("\n", "\\n")
    return "$'" + UNPRINTABLE.sub(lambda match: f"\\x{ord(match[0]) & 0xff:02x}", text) + "'"


def slurm_time(text):
    """Return the key `time` as HH:MM:SS. As in Slurm, '30:00' is minutes and seconds."""
    match = re.fullmatch(r"(\d{1,9}):(\d\d)", text)
    try:
        return clock(f"{int(match[1]) // 60}:{int(match[1]) % 60:02}:{match[2]}" if match else text)
    except UsageError:
        raise UsageError(f"time={text!r}: give a minute or more, as MM, MM:SS, HH:MM:SS or "
                         "D-HH:MM:SS") from None


def clock(text):
    """Return a time as HH:MM:SS, of '90' (minutes), '4:00:00' or '1-00:00:00'."""
    match = re.fullmatch(r"(?:(\d{1,9})-)?(\d{1,9})(?::(\d\d))?(?::(\d\d))?", text)
    parts = match.groups() if match else [0] * 4
    days, hours, minutes, seconds = (int(part or 0) for part in parts)
    if match and text.isdigit():
        hours, minutes = divmod(int(text), 60)
    if max(minutes, seconds) > 59 or not (days or hours or minutes):
        raise UsageError(f"--time={text!r}: give minutes, as 90, or hours, as 4:00:00")
    return f"{24 * days + hours:02}:{minutes:02}:{seconds:02}"


def check_unambiguous(text):
    """Raise UsageError for a --time that Slurm reads as minutes, and LSF as hours. Pure."""
    if not re.fullmatch(r"\d{1,9}:[0-5]\d", text):
        return
    first, second = map(int, text.split(":"))
    if first or second:
        raise UsageError(f"--time={text} may mean hours or minutes: write --time={text}:00 for "
                         f"{first} h {second} min, or --time={first // 60}:{first % 60:02}:"
                         f"{second:02} for {first} min {second} s")
