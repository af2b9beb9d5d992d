"""The command `mpitrain launch`: its options, checked before anything starts."""

import argparse
import contextlib
import errno
import os
import shlex
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from mpitrain import config
from mpitrain.cli.launcher import command, exclude, hosts, limit, verdict, why
from mpitrain.cli.launcher.job import Job
from mpitrain.errors import UsageError
from mpitrain.runtime import arguments, launch, records
from mpitrain.utils import resources, shared_memory

MOST_BESIDE = 1000  # launches in one allocation that are given no run directory

def main(argv):
    """Run `mpitrain launch` with these arguments; return its exit code. Raises UsageError."""
    options = _options(argv)
    allocation = launch.allocation()
    slots = _slots(options)
    ranks = _ranks(options.ranks, sum(slots.values()) or allocation.tasks)
    placed = hosts.fill(slots, ranks) if slots else {}
    program = _program(options)
    chosen = _command(options, allocation, ranks, program, placed)
    environ = launch.rank_environment(chosen.settings)
    end = limit.job_end()
    environ["MPITRAIN_JOB_END"] = str(int(end)) if end else ""
    if options.print:
        added = {name: environ[name] for name in chosen.settings}
        print(shlex.join(["env", *(f"{n}={v}" for n, v in added.items()), *chosen.argv]))
        return 0
    shortage = _check_shared_memory(ranks) if chosen.here else ""
    environ["MPITRAIN_SHM_CHECKED"] = "1" if chosen.here else ""  # else by each node's first rank
    with _run_dir(options.run_dir, allocation, options.keep_stop, _is_remote(placed)) as run_dir:
        verdict.begin(run_dir)
        with Job(chosen, ranks, run_dir, environ, timeout=options.timeout, prefix=options.tag,
                 watch=chosen.here) as job:
            code = job.run()
            if shortage and code - 128 in (signal.SIGBUS, signal.SIGSEGV):
                print(f"mpitrain launch: the likely cause: {shortage}", file=sys.stderr, flush=True)
            return verdict.settle(job, code)


def _check_shared_memory(ranks):
    """Warn if /dev/shm is too small for so many ranks on this host; return the warning, or ''."""
    warning = shared_memory.warning(ranks, launch.cores(), command.find_mpi().vendor)
    if warning:
        print(f"mpitrain launch: {warning}", file=sys.stderr, flush=True)
    return warning


class _Parser(argparse.ArgumentParser):
    def error(self, message):
        raise UsageError(message)


def _options(argv):
    parser = _Parser(prog="mpitrain launch", allow_abbrev=False, description="Start a program on "
                     "several ranks: mpitrain launch -n 4 train.py --lr 0.1",
                     usage="mpitrain launch -n RANKS [options] [-m module | script.py | -- any] "
                     "...")
    parser.add_argument("-n", "-np", "--ranks", help="number of ranks; default: the hosts' slots, "
                        "or the Slurm job's tasks")
    parser.add_argument("-H", "--hosts", metavar="HOST:SLOTS,...", help="hosts that mpiexec "
                        "reaches by ssh, filled in this order; they must share the run directory")
    parser.add_argument("-hostfile", "--hostfile", metavar="FILE", help="the same from a file with "
                        "one host a line: HOST slots=N, or HOST:N")
    parser.add_argument("--mpi", default="auto",
                        help="path of mpiexec; default: that of the MPI that mpi4py loads")
    parser.add_argument("--by", metavar="COMMAND", help="another launcher with all its options: "
                        "'jsrun -n 8 -c 7', 'mpiexec -n 8 --ppn 4', 'flux run'")
    parser.add_argument("--nodes", help="in Slurm: the number of nodes to use")
    parser.add_argument("--exclude", metavar="FILE", help="in Slurm: leave out the nodes named in "
                        "this file, one a line, as mpitrain preflight writes it")
    parser.add_argument("--run-dir", help="directory for logs, status and stop requests; default: "
                        "a temporary one. `mpitrain jobs` needs it")
    parser.add_argument("--keep-stop", action="store_true", help="honour a stop request that is "
                        "already in --run-dir: a batch script may get a signal before the launch")
    parser.add_argument("--tag-output", dest="tag", default=True,
                        action=argparse.BooleanOptionalAction, help="prefix lines with [rank]")
    parser.add_argument("--timeout", type=float, help="seconds after which all ranks are ended")
    parser.add_argument("--print", action="store_true", help="print the command line, run nothing")
    parser.add_argument("-m", dest="module", nargs=argparse.REMAINDER, default=[],
                        help="run a module, like python -m; the rest is for it")
    parser.add_argument("program", nargs=argparse.REMAINDER, help="script and its arguments; "
                        "after '--' any program")
    start = _arguments_start(argv, parser)  # argparse would act on '--' and '-h...' among them
    options, unknown = parser.parse_known_args(argv[:start])
    (options.module or options.program).extend(argv[start:])
    known = [name for action in parser._actions for name in action.option_strings]
    config.check_names(unknown, known)
    if options.timeout is not None and not options.timeout > 0:
        raise UsageError(f"--timeout={options.timeout:g}: give seconds above 0")
    return options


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


def _slots(options):
    """Return {host: slots} of -H or --hostfile, {} without them."""
    if options.hosts is None and options.hostfile is None:
        return {}
    given = [f"--{name}" for name in ("hosts", "hostfile", "by", "nodes", "exclude")
             if getattr(options, name) is not None]
    if len(given) > 1:
        raise UsageError(f"{given[0]} and {given[1]} both say where the ranks run; give one")
    return hosts.read(options.hostfile) if options.hosts is None else hosts.parse(options.hosts)


def _is_remote(placed):
    return bool(placed.keys() - {os.uname().nodename})


def _ranks(text, default):
    text = str(default or "") if text is None else text
    if not text:
        raise UsageError("how many ranks? give -n RANKS")
    return _number("-n", text, "ranks")


def _number(option, text, what):
    if not text.isdigit() or int(text) < 1:
        raise UsageError(f"{option} {text}: give a number of {what} of at least 1")
    return int(text)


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


def _command(options, allocation, ranks, program, placed):
    if options.by:
        return command.given(_launcher(options.by), program)
    library = command.find_mpi()
    srun = shutil.which("srun")
    only_srun = allocation.nodes > 1 or (allocation.nodes and library.vendor == command.CRAY)
    if only_srun and srun and options.mpi == "auto" and not placed:
        nodes = _number("--nodes", options.nodes, "nodes") if options.nodes else None
        return command.slurm(srun, library, ranks, program, allocation, nodes,
                             exclude.read(options.exclude))
    mpiexec = command.own_mpiexec(library, options.mpi)
    if options.program[:1] == ["--"] and (allocation.job or os.isatty(0) or os.isatty(2)):
        program = _started(options.program)
    if _is_remote(placed) or (placed and (allocation.nodes > 1 or not allocation.here)):
        return command.on_hosts(mpiexec, library, placed, program, root=os.geteuid() == 0)
    return command.local(mpiexec, library, ranks, launch.cores(), program, root=os.geteuid() == 0,
                         allocation=allocation)


def _launcher(text):
    """Return the words of --by; its first must be a program."""
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise UsageError(f"--by={text!r}: {str(error).lower()}") from None
    if not words or not shutil.which(words[0]):
        raise UsageError(f"--by={text!r}: no such program; give a launcher with all its options")
    return words


@contextlib.contextmanager
def _run_dir(wanted, allocation, keep_stop, remote=False):
    """Yield the run directory, without what an earlier launch left in it."""
    names = [wanted]
    if wanted is None and (remote or allocation.nodes > 1 or not allocation.here):
        # all nodes must see it, and several launches may share the allocation
        usual = (f"runs/slurm-{allocation.job}" if allocation.job
                 else time.strftime("runs/launch-%Y%m%d-%H%M%S"))
        names = [usual, *(f"{usual}.{number}" for number in range(2, MOST_BESIDE + 1))]
    elif wanted is None:
        with tempfile.TemporaryDirectory(prefix="mpitrain-", ignore_cleanup_errors=True) as folder:
            yield Path(folder)
        return
    try:
        folder, claim = _claimed(names)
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
