"""What runs first in every rank: `python -m mpitrain.start [-m module | script.py] arguments ...`

It tells the program who it is (RANK, WORLD_SIZE, LOCAL_RANK, ...), prepares what must come before
MPI, runs the program as `__main__`, and turns an uncaught exception, or an exit code other than 0,
into the end of all ranks. `mpitrain launch` starts ranks through it; an mpiexec or srun line can.
With `-- program ...` it only sets Slurm's variables, the terminal and the cores, and executes that.
"""

import atexit
import contextlib
import faulthandler
import os
import pkgutil
import runpy
import signal
import sys
import threading
import time
import traceback
import types

from mpitrain import errors
from mpitrain import trace as traces
from mpitrain.runtime import (
    arguments,
    attempts,
    cause,
    cleanup,
    exit_hooks,
    gc_delay,
    handled,
    launch,
    loader_workers,
    mpi_lifecycle,
    pmi_proxy,
    records,
    relay,
    standby,
    steps,
    supervisor,
    suspension,
)
from mpitrain.runtime.preemption import exit_record, outcome, signals
from mpitrain.utils import filesystem, rdma, resources, run_clock, user_code

ABORT_SECONDS = 6  # how long an MPI_Abort may take before the process ends by itself
LINGER_SECONDS = 30  # how long a rank that cannot finalize MPI waits for the others to finish
SAVE_SECONDS = 600  # the same after a request to stop, when they may be saving
NO_INPUT = ("the debugger has no input: ranks read the terminal only if they run on the host of "
            "`mpitrain launch`, started in the foreground with its stdin not redirected")
# Exceptions whose message says it all, with the program's line; of others the traceback is shown.
PLAIN = (errors.UsageError, errors.Disagreement, errors.CheckpointError)


def main(argv):
    """Run the program that `argv` names. Does not return if it fails."""
    me = launch.identity()
    run_dir, attempts.own = launch.launched(), launch.attempt()
    relay.is_rank = bool(run_dir)
    launch.order_gpus()
    launch.select_cpus_for_accelerate(me.size)
    if run_dir:
        launch.listen_on_loopback(me)  # before `export`, which sets MASTER_ADDR
    if argv[:1] == ["--"] and argv[1:]:
        _execute(me, argv[1:])
    launch.export(me)
    launch.bind_cores(me)  # after `export`, so that uneven shares get equally many threads
    if modules := launch.pop_standby_modules():
        standby.wait(modules, attempts.own)
    launch.attach_terminal(me.rank)
    rdma.raise_memlock()  # the program may initialize MPI itself
    exit_code = 0
    launch.defer_finalize()
    atexit.register(lambda: launch.finalize_deferred(exit_code))  # the first registered runs last
    if run_dir:
        _record_start(run_dir, me)
    atexit.register(exit_hooks.run_last_hooks)
    faulthandler.enable()
    sys.stdout.reconfigure(line_buffering=True)
    loader_workers.prepare(launch.launch_name())
    pmi_proxy.install()
    if run_dir:
        cleanup.record(run_dir, me.rank, launch.launch_name())
    launch.watch_forks()
    forwarder = signals.Forwarder(run_dir, me.size)
    exit_hooks.on_failure(lambda error: _end(run_dir, me, error, forwarder.sent))
    if run_dir:
        exit_hooks.on_unfinalized_exit(lambda error: _linger(run_dir, me, error))
        forwarder.start()
    if attempts.own and attempts.own.number:
        gc_delay.start()
    try:
        if run_dir:  # all ranks come through here, and the program may initialize MPI itself
            launch.set_transport_defaults(me)
        run(argv)
    except SystemExit as stop:
        _judge_exit(run_dir, me, stop, forwarder.sent)
        exit_code = stop.code or 0
        raise
    except BaseException as error:
        exit_record.record_divergence(error)
        if not forwarder.sent:
            _end(run_dir, me, error)
        # Other ranks may be saving, and torch turns a handler's SystemExit into a RuntimeError.
        if not isinstance(error, KeyboardInterrupt):
            print(_trace(error), end="", file=sys.stderr)
    finally:
        atexit.register(_finished, run_dir, me, forwarder)  # the last registered runs first


def _judge_exit(run_dir, me, stop, signalled):
    """Return if the SystemExit `stop` may end this rank as it is; else end it in another way."""
    # The launcher reads files; at an exit code mpiexec would end the ranks that still save.
    if stop.code in outcome.WELL and run_dir:
        outcome.note(run_dir, outcome.EXIT_CODE, stop.code)
        raise SystemExit from None
    is_error = stop.code not in (None, 0, *outcome.WELL)
    if is_error:
        exit_record.record_divergence(stop)
    if signalled and isinstance(stop.code, int):  # 1 in Lightning, often 128 + signal
        raise SystemExit from None
    if is_error:
        code = stop.code if isinstance(stop.code, int) else 1
        _fail(run_dir, me, "", _exit_message(stop), "", code)


def _record_start(run_dir, me):
    filesystem.revalidate(run_dir)  # the launcher has made it on another node
    if me.local_rank == 0 and not os.path.isdir(run_dir):
        print(f"mpitrain: warning: {os.uname().nodename} does not see the run directory "
              f"{run_dir!r}, so its ranks cannot report failures or get stop requests; give a "
              "--run-dir that all nodes share", file=sys.stderr, flush=True)
    records.hold(run_dir, me.rank)
    records.started(run_dir, me.rank)
    atexit.register(lambda: records.ended(run_dir, me.rank, _was_alone()))


def _execute(me, argv):
    """Replace this process by any program, or supervise it for restarts. Never returns."""
    launch.attach_terminal(me.rank)
    launch.export_slurm(me)
    launch.bind_cores(me)
    if attempts.own:
        filesystem.revalidate(attempts.own.run_dir)
        os._exit(supervisor.run(argv, attempts.own.run_dir, me.rank))
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them
        signal.signal(number, signal.SIG_DFL)
    os.execvp(argv[0], argv)


def _was_alone():
    """Return whether this rank has used torch, but has not trained in a group."""
    with contextlib.suppress(Exception):  # a diagnostic must not cost the record of the end
        accelerate = sys.modules.get("accelerate.state")
        if accelerate and accelerate.is_initialized():  # on CPUs it opens a group, and ignores it
            return accelerate.PartialState().num_processes == 1 and not steps.made
        MPI = sys.modules.get("mpi4py.MPI")
        if MPI is not None and MPI.Is_initialized():  # which stays true after MPI_Finalize
            return False
        if "torch" not in sys.modules:  # it trains nothing, and may be meant to run as copies
            return False
        from mpitrain.utils import torch_compat

        return not torch_compat.had_process_group()
    return False


def _finished(run_dir, me, forwarder):
    """Send no signals to exit handlers; after one, tell the other ranks that this has ended."""
    forwarder.close()
    if forwarder.sent:
        _announce_end(run_dir, me)


def _announce_end(run_dir, me):
    mpi_lifecycle.drain_output()  # mpiexec may kill this rank from here on
    records.ended(run_dir, me.rank)
    outcome.note(run_dir, outcome.LEFT, f"rank {me.rank} has ended its program")


def _linger(run_dir, me, error):
    """Wait for the other ranks to finish: when this one exits unfinalized, mpiexec kills them."""
    error = error or errors.Broken("a communicator has failed")
    kind = type(error).__name__
    _announce_end(run_dir, me)
    seconds = SAVE_SECONDS if outcome.asked(run_dir) else LINGER_SECONDS
    deadline = run_clock.now() + seconds
    while records.count_ended(run_dir) < me.size:
        if run_clock.now() > deadline:
            _fail(run_dir, me, kind, f"{error}; the program has ended, and other ranks still run "
                  f"{seconds} s later", "", 1)
        time.sleep(signals.period(me.size))
    outcome.note_finalize_timeout(run_dir, f"rank {me.rank} skipped MPI_Finalize after {kind}: "
                                           f"{error}")


def _end(run_dir, me, error, signalled=False):
    """End every rank because of `error`. Never returns."""
    if signalled:
        _linger(run_dir, me, error)  # the ranks have stopped in different places; some still save
        os._exit(0)
    if isinstance(error, KeyboardInterrupt):
        _fail(run_dir, me, "KeyboardInterrupt", "interrupted", "", 130)
    if first := isinstance(error, errors.Error) and _handled_by_program(error):
        if isinstance(error, errors.Disagreement):  # in a call that has not noted it
            handled.note(first)
        message = f"{error}; raised while handling {type(first).__name__}: {first}"
        _fail(run_dir, me, type(error).__name__, message, _trace(error), 1)
    if not isinstance(error, PLAIN) and error.__traceback__:
        _fail(run_dir, me, type(error).__name__, str(error), _trace(error), 1)
    place = _place(error)
    message = str(error) if place.removeprefix("; ") in str(error) else f"{error}{place}"
    _fail(run_dir, me, type(error).__name__, message, "", 1)


def _handled_by_program(error):
    """Return the first exception in whose handler the program has made the call that failed."""
    ours = f"{user_code.PACKAGE}/"
    found = [one for one in handled.chain(error.__context__)
             if one.__traceback__ and not isinstance(one, GeneratorExit)
             and not one.__traceback__.tb_frame.f_code.co_filename.startswith(ours)]
    return found[-1] if found else None


def run(argv):
    """Run the program that `argv` names in this process, as Python itself would.

    It stays `__main__` when it has ended: a thread may still save, and so pickle, what it defines.
    """
    if not argv or argv == ["-m"]:
        raise errors.UsageError("nothing to run: python -m mpitrain.start script.py arguments ...")
    program = sys.modules["__main__"] = types.ModuleType("__main__")
    if argv[0] == "-m":
        sys.argv[:] = argv[1:]
        runpy._run_module_as_main(argv[1])  # what `python -m` calls
        return
    script = resources.find(argv[0]) or argv[0]
    sys.argv[:] = [script, *argv[1:]]
    if not getattr(sys.flags, "safe_path", False):  # else the first is one of PYTHONPATH
        sys.path[0] = os.path.dirname(os.path.realpath(script))
    if pkgutil.get_importer(script):  # a folder, or a zip file
        runpy.run_path(script, run_name="__main__")
        return
    program.__file__ = os.path.abspath(script)  # which stays right when the program goes elsewhere
    with open(script, "rb") as file:
        code = compile(file.read(), program.__file__, "exec", dont_inherit=True)
    exec(code, vars(program))


def _exit_message(stop):
    """Return the cause to report for a SystemExit."""
    frame, _ = list(traceback.walk_tb(stop.__traceback__))[-1]
    if frame.f_code.co_filename.endswith("/pdb.py") and not os.isatty(0):
        return NO_INPUT + _place(stop)
    return f"exit code {stop.code}" if isinstance(stop.code, int) else str(stop.code)


def _trace(error):
    """Return the traceback of `error` without the frames that lead to the program."""
    frames = error.__traceback__
    while frames and frames.tb_frame.f_code.co_filename in (__file__, "<frozen runpy>"):
        frames = frames.tb_next
    return "".join(traceback.format_exception(type(error), error, frames))


def _place(error):
    """Say at which line of the program `error` was raised, or its call of ours that raised it."""
    calls = [(frame.f_code, line) for frame, line in traceback.walk_tb(error.__traceback__)
             if not user_code.is_library(frame.f_code.co_filename)]
    if not calls:
        return ""
    code, line = calls[-1]
    return f"; at {os.path.basename(code.co_filename)}:{line} in {code.co_name}"


def _fail(run_dir, me, kind, message, trace, code):
    """Leave or print the cause, then end every rank. Never returns."""
    for finish in (sys.stdout.flush, sys.stderr.flush, traces.stop):
        with contextlib.suppress(OSError):  # a full disk must not hide the cause
            finish()
    if run_dir:  # mpiexec ends the other ranks when one leaves with a code, and says less then
        if not records.failed(run_dir, me.rank, kind, message, trace, code):
            with contextlib.suppress(OSError):
                print(trace or f"{kind or 'exit'}: {message}\n", end="", file=sys.stderr)
            mpi_lifecycle.drain_output()
        os._exit(code)
    rank, message = cause.owner(me.rank, message)
    said = f"{kind}: {message}" if kind else message
    print(f"{trace}rank {rank} of {me.size}: {said}", file=sys.stderr, flush=True)
    MPI = sys.modules.get("mpi4py.MPI")
    running = (threading.current_thread() is threading.main_thread()  # else MPI_Init hangs there
               and MPI is not None and MPI.Is_initialized() and not MPI.Is_finalized())
    mpi_lifecycle.drain_output()
    if running and MPI.COMM_WORLD.Get_size() > 1:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)  # which ends the process, in C code too
        signal.alarm(ABORT_SECONDS)
        MPI.COMM_WORLD.Abort(code)
    os._exit(code)


if __name__ == "__main__":
    if launch.unattended_scheduler() == "pbs":
        suspension.follow_ancestors()
    main(arguments.restore(sys.argv[1:]))
