"""The command `mpitrain launch`: its options, checked before anything starts."""

import argparse
import contextlib
import errno
import os
import shlex
import shutil
import sys
import tempfile
import time
from pathlib import Path

from mpitrain import config
from mpitrain.cli.common.args import Parser
from mpitrain.cli.launcher import command, history, limit, standby, why
from mpitrain.cli.launcher.placement import Placement
from mpitrain.cli.launcher.restart import Launch
from mpitrain.cli.launcher.stage_env import step as stage_env
from mpitrain.errors import UsageError
from mpitrain.runtime import arguments, launch, records
from mpitrain.utils import resources, shared_memory

MOST_BESIDE = 1000  # launches in one allocation that are given no run directory

def main(argv):
    """Run `mpitrain launch` with these arguments; return its exit code. Raises UsageError."""
    options = parse_options(argv)
    config.gpu_order()  # raises here, and not in every rank
    allocation = launch.allocation()
    placement = Placement(options, allocation)
    program = _program(options)
    wrapped = _started(options.program) if options.program[:1] == ["--"] else program
    attempts = Launch(options, placement, wrapped if options.max_restarts else program, wrapped)
    chosen, shown = attempts.command, options.show_rank
    if shown is not None and not 0 <= shown < placement.ranks:
        raise UsageError(f"--show-rank={shown}: give a rank of the job, 0 to {placement.ranks - 1}")
    if shown is not None and chosen.mark is None:
        raise UsageError(f"--show-rank={shown}: with --by or an unknown MPI, lines are not marked "
                         "with their rank; leave it out")
    if options.print:
        environ = launch.rank_environment(chosen.settings)
        print(shlex.join(["env", *(f"{n}={environ[n]}" for n in chosen.settings), *chosen.argv]))
        return 0
    end = limit.job_end()
    shortage = _check_shared_memory(placement.ranks) if chosen.here else ""
    variables = {"MPITRAIN_JOB_END": str(int(end)) if end else "",
                 "MPITRAIN_SHM_CHECKED": "1" if chosen.here else ""}  # else by each node's first
    with _run_dir(options.run_dir, allocation, options.keep_stop,
                  placement.has_remote_hosts, options.by) as run_dir:
        return attempts.run(run_dir, variables, shortage)


def _check_shared_memory(ranks):
    """Warn if /dev/shm is too small for so many ranks on this host; return the warning, or ''."""
    warning = shared_memory.warning(ranks, launch.cores(), command.find_mpi().vendor)
    if warning:
        print(f"mpitrain launch: {warning}", file=sys.stderr, flush=True)
    return warning


def parse_options(argv):
    parser = Parser(prog="mpitrain launch", allow_abbrev=False, description="Start a program on "
                    "several ranks: mpitrain launch -n 4 train.py --lr 0.1",
                    usage="mpitrain launch -n RANKS [options] [-m module | script.py | -- any] "
                    "...")
    parser.add_argument("-n", "-np", "--ranks", help="number of ranks (default: the hosts' slots, "
                        "or the Slurm job's tasks)")
    parser.add_argument("-H", "--hosts", metavar="HOST:SLOTS,...", help="hosts that mpiexec "
                        "reaches by ssh, filled in this order; they must share the run directory")
    parser.add_argument("-hostfile", "--hostfile", metavar="FILE", help="the same from a file with "
                        "one host a line: HOST slots=N, or HOST:N")
    parser.add_argument("--mpi", default="auto",
                        help="path of mpiexec (default: that of the MPI that mpi4py loads)")
    parser.add_argument("--by", metavar="COMMAND", help="another launcher with all its options: "
                        "'jsrun -n 8 -c 7', 'mpiexec -n 8 --ppn 4', 'flux run'")
    parser.add_argument("--nodes", help="in Slurm: the number of nodes to use")
    parser.add_argument("--exclude", metavar="FILE", help="in Slurm: leave out the nodes named in "
                        "this file, one a line, as mpitrain preflight writes it")
    parser.add_argument("--spare-nodes", metavar="K", help="in Slurm, with --max-restarts: keep K "
                        "nodes idle to replace lost ones; submit the job with --no-kill")
    parser.add_argument("--min-nodes", metavar="M", help="in Slurm, with --max-restarts: without a "
                        "spare node, continue with fewer ranks on as few as M nodes")
    parser.add_argument("--run-dir", help="directory for logs, status and stop requests; "
                        "`mpitrain jobs` needs it (default: a temporary one)")
    parser.add_argument("--keep-stop", action="store_true", help="honour a stop request that is "
                        "already in --run-dir: a batch script may get a signal before the launch")
    parser.add_argument("--tag-output", dest="tag", default=True,
                        action=argparse.BooleanOptionalAction, help="prefix lines with [rank]")
    parser.add_argument("--show-rank", type=int, metavar="RANK", help="show only this rank's "
                        "output, and failures; the logs in --run-dir keep all (default: all ranks)")
    parser.add_argument("--timeout", type=float, help="seconds after which all ranks are ended")
    parser.add_argument("--max-restarts", type=int, default=0, metavar="N", help="start the ranks "
                        "again up to N times after a crash, kill or hang; the program must resume")
    parser.add_argument("--standby", metavar="MODULES", help="for faster restarts, keep the next "
                        "ranks waiting with these modules imported, such as torch,torch._dynamo")
    parser.add_argument("--stage-env", metavar="DIR", help="spare the shared file system: run "
                        "from a copy of this venv or conda environment in DIR on each node's disk")
    parser.add_argument("--output-timeout", type=float, metavar="SECONDS", help="treat it as a "
                        "hang if no rank prints for so long; for programs that do not use mpitrain")
    parser.add_argument("--print", action="store_true", help="print the command line, run nothing")
    parser.add_argument("-m", dest="module", nargs=argparse.REMAINDER, default=[],
                        help="run a module, like python -m; the rest is for it")
    parser.add_argument("program", nargs=argparse.REMAINDER, help="script and its arguments; "
                        "after '--' any program")
    start = _arguments_start(argv, parser)  # argparse would act on '--' and '-h...' among them
    options = parser.parse(argv[:start])
    (options.module or options.program).extend(argv[start:])
    _check(options)
    return options


def _check(options):
    for name, seconds in (("timeout", options.timeout), ("output-timeout", options.output_timeout)):
        if seconds is not None and not seconds > 0:
            raise UsageError(f"--{name}={seconds:g}: give seconds above 0")
    if options.max_restarts < 0:
        raise UsageError(f"--max-restarts={options.max_restarts}: give a number of at least 0")
    if options.max_restarts:
        config.timeout_or(config.TIMEOUT)  # the launcher needs it too
    if options.stage_env is not None:
        options.stage_env = stage_env.check_directory(options.stage_env)
    if options.standby is not None:
        standby.check_modules(options.standby)
        if not options.max_restarts or options.by or options.program[:1] == ["--"]:
            raise UsageError("--standby needs --max-restarts and a Python script or module, and "
                             "does not work with --by")


def _arguments_start(argv, parser):
    """Return the index of the first word after the script, the module or the program."""
    with_value = {name for action in parser._actions if action.nargs is None
                  for name in action.option_strings}
    index = 0
    while index < len(argv) and argv[index].startswith("-"):
        if argv[index] in ("-m", "--"):
            return index + 2
        if argv[index].startswith("-m"):  # -mmodule
            break
        index += 2 if argv[index] in with_value else 1
    return index + 1


def _program(options):
    """Return what each rank runs: this Python, the start module, then the program.

    After '--' it is any program: started as it is, it learns who it is from its MPI alone.
    """
    if options.program[:1] == ["--"]:
        if not options.program[1:]:
            raise UsageError("nothing to run after '--': give a program")
        if not shutil.which(options.program[1]):
            raise UsageError(f"{options.program[1]!r}: no such program")
        at_risk = arguments.at_risk(options.program)
        return _started(options.program) if at_risk else options.program[1:]
    if options.module:
        program = ["-m", *options.module]
    elif options.program:
        script = options.program[0]
        if script.startswith("-"):
            raise UsageError(f"{script!r} stands where the script should be")
        found = resources.find(script)
        if found is None:
            hint = "; leave it out, or put -- before it" if shutil.which(script) else ""
            raise UsageError(f"{script!r}: no such script, seen from {os.getcwd()!r}{hint}")
        if found != script:
            print(f"mpitrain launch: {script!r} is not in this folder; the installed one is run, "
                  f"{found}", file=sys.stderr)
        program = [found, *options.program[1:]]
    else:
        raise UsageError("nothing to run: give a script, or -m and a module")
    return _started(program)


def _started(words):
    return [sys.executable, "-m", "mpitrain.start", *arguments.protect(words)]


@contextlib.contextmanager
def _run_dir(wanted, allocation, keep_stop, remote=False, by=None):
    """Yield the run directory, without what an earlier launch left in it."""
    names = [wanted]
    if wanted is None and (remote or allocation.nodes > 1 or not allocation.here):
        # all nodes must see it, and several launches may share the allocation
        usual = (f"runs/slurm-{allocation.job}" if allocation.job
                 else time.strftime("runs/launch-%Y%m%d-%H%M%S"))
        names = [usual, *(f"{usual}.{number}" for number in range(2, MOST_BESIDE + 1))]
    elif wanted is None:
        # Another launcher, or mpiexec under PBS or LSF, may use nodes that have their own /tmp.
        may_spread = by or launch.batch_job()[0] in ("pbs", "lsf")
        parent = os.getcwd() if may_spread and os.access(".", os.W_OK) else None
        with tempfile.TemporaryDirectory(prefix="mpitrain-", dir=parent,
                                         ignore_cleanup_errors=True) as folder:
            Path(folder, records.TEMPORARY).touch()
            yield Path(folder)
        return
    try:
        folder, claim = _claimed(names)
        history.end_lost_attempt(folder)
        records.clear(folder, keep_stop)
        silent = why.silent(why.pages(folder))
        if silent:
            print(f"mpitrain launch: the last time {silent}", file=sys.stderr, flush=True)
        why.forget(folder)
        with tempfile.NamedTemporaryFile(dir=folder):
            pass
    except OSError as error:
        if error.errno == errno.EPERM and error.filename:  # such as a link in a file's place
            raise UsageError(f"{error.filename!r}: {error.strerror}") from None
        raise UsageError(f"--run-dir={names[0]!r}: {error.strerror}; give a directory that can be "
                         "written") from None
    with claim:
        yield folder


def _claimed(names):
    """Return the first of these directories that no launch uses, and what tells others so.

    If there is none, the last is used none the less: of a node that was lost a file server may hold
    the claim for long, and the job that goes on elsewhere must not wait for that.
    """
    for name in names:
        folder = Path(name).absolute()
        folder.mkdir(parents=True, exist_ok=True)
        claim = records.claim(folder)
        if claim is not None:
            return folder, claim
    print(f"mpitrain launch: another launch seems to use {str(folder)!r}: if it still runs, "
          "stopping one stops both; give each its own --run-dir", file=sys.stderr, flush=True)
    return folder, contextlib.nullcontext()
