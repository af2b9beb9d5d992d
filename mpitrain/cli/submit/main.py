"""The command `mpitrain submit`: render a batch script and submit it, or only show it."""

import io
import os
import re
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

from mpitrain import config
from mpitrain.cli.common.args import Parser, check_at_least
from mpitrain.cli.submit import plan, render, reply, restarts, shared_run
from mpitrain.cli.submit.toml import read
from mpitrain.errors import UsageError
from mpitrain.utils import resources

SUBMIT = {"slurm": ("sbatch", "--parsable"), "pbs": ("qsub",), "lsf": ("bsub",)}
AFTER = "--dependency=afterany:{}"
ARRAY = r"\d+(-\d+(:\d+)?)?(,\d+(-\d+(:\d+)?)?)*(%\d+)?"  # Slurm's own notation
# While the queue is full, sbatch retries for 120 s (Slurm, src/sbatch/sbatch.c, main).
SUBMIT_SECONDS = 180


def main(argv):
    """Run `mpitrain submit` with these arguments; return its exit code. Raises UsageError."""
    options = _options(argv)
    folder = jobs_folder(options.jobs)
    site = plan.made(plan.Site, read(site_file(folder, options.site)), f"site {options.site!r}")
    site = replace(site, scheduler=site.scheduler.strip().lower())
    config.check_choice(f"site {options.site!r}: scheduler", site.scheduler, plan.TEMPLATES)
    table = read(options.config)
    run = plan.made(plan.Run, table, options.config)
    if run.shared_run:
        options.array = shared_run.array(options.array)
    if options.nodes is None:
        options.nodes = run.nodes
    if options.time is None:
        options.time = plan.slurm_time(run.time or "60")
    if options.kind != "apptainer":  # an image has its own
        run = here(run)
    if options.chain > 1 and site.scheduler not in ("slurm", "pbs"):
        raise UsageError(f"--chain={options.chain}: only under Slurm or PBS; the script for "
                         f"{site.scheduler} resubmits itself until the run is done")
    kind = "chain" if options.chain > 1 else options.kind
    run = restarts.with_flags(run, kind, vars(options))
    script = unused(f"{run.name}-{time.strftime('%Y%m%d-%H%M%S')}",
                    plan.TEMPLATES[site.scheduler][1])
    template, values = plan.values(run, site, options.site, options.nodes, options.time, kind,
                                   str(script), options.array)
    text = render.render(folder, template, values, options.explain)
    if values["own_run_dir"] not in text:
        raise UsageError(f"run_dir={run.run_dir!r}: {folder / template} does not use it; copy the "
                         "templates from mpitrain again")
    shared = run.shared_run if kind in restarts.KINDS else ""
    if shared and not ("shared_run=" in text and "shared_run_ended()" in text):
        raise UsageError(f"shared_run={shared!r}: {folder / template} does not use it; copy the "
                         "templates from mpitrain again")
    restarts.check_script(text, values, folder / template)
    _check_script(run, options, text)
    for warning in _warnings(run, options, "expand" in table):
        print(f"mpitrain submit: {warning}", file=sys.stderr)
    if options.print or options.explain:
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(encoding="utf-8")  # as the script's file, in any locale
        sys.stdout.write(text)
        return 0
    command = [*SUBMIT.get(site.scheduler, ("bash",))]
    if options.dry_run:
        times = f", {options.chain} times, each after the one before" if options.chain > 1 else ""
        print(f"would write {script} ({len(text.splitlines())} lines) and run{times}: "
              f"{' '.join(command)} {script}")
        return 0
    try:
        with script.open("x", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise UsageError(f"{str(script)!r}: {error.strerror}; submit again where that can be "
                         "written") from None
    if shared:
        shared_run.prepare(shared)
    return submit(command, script, site.scheduler, options.chain)


def _check_script(run, options, text):
    """Raise UsageError if the job of the script `text` could not train as it is meant to."""
    if not run.shared_run and "{shared_run}" in text:
        raise UsageError(f"{{shared_run}} has no value: set shared_run in {options.config}")
    hours, minutes, seconds = map(int, plan.clock(options.time).split(":"))
    limit = 3600 * hours + 60 * minutes + seconds
    if run.warn_seconds >= limit and re.search(r"(?m)^#(SBATCH --signal|BSUB .*-wt)", text):
        raise UsageError(f"warn_seconds={run.warn_seconds} in a job of {limit} s: it would be "
                         f"asked to stop as soon as it starts; lower warn_seconds in "
                         f"{options.config}, or raise --time")


def _warnings(run, options, chose_expand):
    """Yield what is allowed, but probably not meant."""
    if options.array.isdigit() and (count := int(options.array)) > 1:
        yield (f"--array={count} is one task, with the index {count}; for {count} tasks give "
               f"--array=0-{count - 1}, or set shared_run if they train one model")
    if run.spare_nodes and not (run.max_restarts or run.preflight):
        yield (f"spare_nodes={run.spare_nodes} stay idle; give --max-restarts, or set preflight = "
               "true")
    literal = [word for word in map(str, [run.python, *run.program, *run.env.values()])
               if re.search(plan.VARIABLE, word)]
    if literal and not chose_expand:
        yield (f"$ and ~ stay literal in {', '.join(map(repr, literal))}; set expand = true in "
               f"{options.config} to expand them in the job, or expand = false to keep them")
    script = str(run.program[0]) if run.program else "-"
    expanded = plan.quote(script, run.expand) != plan.literal(script)  # known only in the job
    if not (script.startswith("-") or expanded or options.kind == "apptainer"
            or os.path.exists(script)):
        yield f"{script!r}: no such script, seen from {os.getcwd()!r}; the job fails without it"


def unused(stem, ending):
    """Return a path that no file has: PBS reads the script of a job again when the run goes on."""
    path, number = Path(stem + ending), 1
    while os.path.lexists(path):
        number += 1
        path = Path(f"{stem}-{number}{ending}")
    return path


def submit(command, script, scheduler, chain):
    """Submit `script` so many times, each after the one before; print the jobs' names."""
    after = []
    for number in range(1, chain + 1):
        words = [*command, *after, *([] if scheduler == "lsf" else [str(script)])]
        told = _run(words, script, scheduler)
        if scheduler == "local":
            if not told.returncode:  # else it has said why
                print(f"ended: {script}")
            return told.returncode
        if told.returncode:
            raise UsageError(f"{' '.join(words)}: {reply.as_text(told.stdout, told.stderr)}")
        job, message = reply.parse(scheduler, told.stdout, told.stderr)
        if message:
            print(message, file=sys.stderr, flush=True)
        print(f"submitted {job}: {script}" if job else f"submitted: {script}", flush=True)
        if not job and number < chain:
            raise UsageError(f"{words[0]} has printed no job id, so the chain ends after {number} "
                             f"of {chain} jobs; look at {reply.QUEUE[scheduler]!r}")
        after = ["-W", f"depend=afterany:{job}"] if scheduler == "pbs" else [AFTER.format(job)]
    return 0


def _run(words, script, scheduler):
    """Run the command that submits `script`, and return its CompletedProcess."""
    with open(script if scheduler == "lsf" else "/dev/null", encoding="utf-8") as source:
        try:
            return subprocess.run(words, stdin=source, capture_output=scheduler != "local",
                                  check=False,
                                  timeout=None if scheduler == "local" else SUBMIT_SECONDS)
        except FileNotFoundError:
            raise UsageError(f"{words[0]!r}: no such command here; submit {script} on a login "
                             "node, or give the --site of this system") from None
        except subprocess.TimeoutExpired as error:
            if message := reply.as_text(error.stdout, error.stderr):
                print(message, file=sys.stderr)
            raise UsageError(f"{words[0]} has not answered in {SUBMIT_SECONDS} s, but the job may "
                             f"exist; look at {reply.QUEUE[scheduler]!r} before you submit "
                             "again") from None


def _options(argv):
    parser = Parser(prog="mpitrain submit", allow_abbrev=False,
                    description="Render a batch script for a site and submit it: mpitrain submit "
                    "jobs/train_text.toml --site perlmutter --nodes 2 --time 4:00:00")
    add = parser.add_argument
    add("config", metavar="CONFIG", help="what to run, a TOML file: see jobs/train_text.toml")
    add("--site", required=True, help="the name of a profile in jobs/sites/, or a TOML file")
    add("--nodes", type=int, help="number of nodes (default: CONFIG's nodes, or 1)")
    add("--time", help="minutes, HH:MM:SS, or D-HH:MM:SS (default: CONFIG's time, or 60)")
    add("--max-restarts", type=int, metavar="N", help="restart the ranks inside the job, up to N "
        "times, after one is lost (default: CONFIG's max_restarts, or 0)")
    add("--spare-nodes", type=int, metavar="S", help="in Slurm: allocate S more nodes, to replace "
        "bad and lost ones (default: CONFIG's spare_nodes, or 0)")
    add("--min-nodes", type=int, metavar="M", help="in Slurm: without a spare, restart on as few "
        "as M nodes (default: CONFIG's min_nodes, or --nodes)")
    add("--standby", metavar="MODULES", help="for faster restarts, keep the next ranks waiting "
        "with these modules imported, such as torch,torch._dynamo (default: CONFIG's standby)")
    add("--chain", type=int, default=1, metavar="K", help="submit K jobs, each resuming the one "
        "before: for sites without requeue")
    add("--array", default="", metavar="TASKS", help="a job array: 0-9, 1,3,5, or 0-9%%2 for two "
        "at a time; {task} in the program's arguments is the task's index; with CONFIG's "
        "shared_run, 8 means eight tasks")
    add("--kind", default="train", help=f"which template: {', '.join(plan.KINDS)}")
    add("--print", action="store_true", help="print the script and nothing else")
    add("--explain", action="store_true", help="print it with the reason above each line")
    add("--dry-run", action="store_true", help="write and submit nothing, say what would be")
    add("--jobs", help="the folder of templates (default: jobs/ here, or what was installed)")
    options = parser.parse_args(argv)
    check_at_least(options, chain=1)
    plan.check_unambiguous(options.time or "")
    if options.array and not re.fullmatch(ARRAY, options.array):
        raise UsageError(f"--array={options.array!r}: give tasks, as 0-9, 1,3,5 or 0-9%2")
    return options


def jobs_folder(given=None):
    """Return the folder that holds the templates."""
    folder = Path(given) if given else resources.templates()
    if folder is None or not (folder / "parts").is_dir():
        raise UsageError(f"no templates in {given or 'jobs/ here, nor installed'}; give --jobs")
    return folder


def here(run):
    """Return `run` with what is not in this folder as it is installed: program and Python."""
    program = [resources.find(str(word)) or word for word in run.program[:1]] + run.program[1:]
    python = run.python
    if python == plan.Run.python and not Path(python).exists():
        python = sys.executable
    return replace(run, program=program, python=python)


def site_file(folder, name):
    """Return the path of a profile; raises UsageError naming the nearest."""
    if name.lower().endswith(".toml"):
        return name
    known = sorted(path.stem for path in (folder / "sites").glob("*.toml"))
    config.check_choice("--site", name, known)
    return folder / "sites" / f"{name}.toml"
