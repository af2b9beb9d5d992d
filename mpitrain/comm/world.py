"""Begin and end: `init` makes the Communicator of the job, `shutdown` drains and frees it."""

import atexit
import multiprocessing
import os
import socket
import sys

from mpitrain import config
from mpitrain import trace as traces
from mpitrain.collectives.machine import DEFAULT
from mpitrain.collectives.placement import number_by_switch, number_in_order
from mpitrain.comm import device_backend as device_backends
from mpitrain.comm import gloo_exit, roll_call, table, tuned_transports
from mpitrain.errors import Broken, Error, Timeout, UsageError
from mpitrain.executors.watchdog import clocks, neighbours
from mpitrain.runtime import (
    cpu_binding,
    exit_hooks,
    granted_gpus,
    handled,
    launch,
    mpi_lifecycle,
    steps,
)
from mpitrain.runtime.preemption import signals
from mpitrain.utils import cpu_share, rdma
from mpitrain.utils.refusals import refuse

_world = None  # the Communicator of this process, once initialised
_sound = True  # whether all that were shut down were in order: then MPI can be ended
_in_use = False  # from `connect` to `shutdown`: other ranks may be waiting for this one
_is_single = False  # `init` has found one rank, and the program has not chosen that with `comm`
_warned_of_tcp = False


def init(comm=None, timeout=None, debug=False, reproducible=False, trace=None, device_backend=None):
    """Start MPI, select this rank's GPU and return the Communicator. Collective.

    Later calls return the same object until `shutdown`. Import torch first, or there is no NCCL.

    Args:
        comm: An mpi4py intracommunicator to duplicate. Default: COMM_WORLD.
        timeout: Seconds until a wait for other ranks fails. Default: MPITRAIN_TIMEOUT, or 600.
        debug: Compare the ranks' calls, and warn of access to parameters in flight. Slow.
        reproducible: Sum in a fixed order, independent of message size, buckets and nodes.
        trace: Directory for a trace. Default: MPITRAIN_TRACE, or no trace.
        device_backend: "nccl" or "mpi", for GPU tensors. Default: MPITRAIN_DEVICE_BACKEND, or else
            NCCL where it works and each rank has its own GPU. `reproducible=True` always uses MPI.

    Raises:
        UsageError: If an argument is invalid, the ranks do not see each other, "nccl" was
            asked for and does not work, or torch can use none of the job's GPUs. Without `comm`,
            also if several processes were started without MPI, as by torchrun.
        Timeout: If a rank is missing. A hang in MPI_Init or NCCL ends the process instead.
    """
    global _is_single
    is_new_default = _world is None and comm is None
    if is_new_default and launch.by_torchrun():  # below srun, MPI_Init could hang
        _refuse_separate(launch.count_torch_processes(), launch.identity().size)
    _open(comm, timeout, debug, reproducible, trace, device_backend)
    if is_new_default and _world.size == 1:
        _is_single = True
        _refuse_separate(launch.count_torch_processes())
    return current()


def _refuse_separate(started, connected=1):
    """Raise UsageError if more processes were `started` than MPI has `connected`."""
    if started > connected:
        refuse("separate_processes",
               f"{started} processes were started without MPI, as by torchrun or mp.spawn, so with "
               "mpitrain.init() or hvd.init() each would train a model of its own: start the "
               f"program with `mpitrain launch -n {started}`, or leave out init() and use DDP")


def default_group():
    """Return torch's default process group, or None. It does not import torch."""
    dist = sys.modules.get("torch.distributed")
    return dist.group.WORLD if dist and dist.is_available() else None


def _open(comm=None, timeout=None, debug=False, reproducible=False, trace=None,
          device_backend=None):
    """Do `init`, whichever launcher has started this process."""
    global _world
    backend = config.device_backend(device_backend)
    if _world is not None:
        _check_same_setup(comm, device_backend)
        return _world
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        exit_hooks.refuse_worker()
    environment = _environment()
    timeout = environment.timeout if timeout is None else timeout
    if not timeout > 0:
        raise UsageError(f"timeout={timeout!r}: give a number of seconds above 0")
    _take_device(backend)
    parent = connect(comm, timeout)
    MPI = launch.load_mpi()
    from mpitrain.comm.communicator import Communicator

    mine = parent.Dup()
    mine.Set_errhandler(MPI.ERRORS_RETURN)
    nodes, placement = _nodes(MPI, mine)
    if len(set(nodes)) > 1:
        launch.check_transport_defaults(MPI, mine)
        launch.meet_at(mine.bcast(socket.gethostname()))
    engine = _engine(MPI, mine, nodes, timeout, environment)
    engine.neighbours = neighbours.of(MPI, mine)
    measured = table.shared(mine, environment)
    _world = Communicator(mine, engine, nodes, timeout=timeout, reproducible=reproducible,
                          debug=debug, run_dir=environment.run_dir, placement=placement,
                          measured=tuned_transports.without(measured))
    _configure_regions(_world, environment)
    _trace(_world, environment.trace if trace is None else trace)
    _watch(MPI, _world, environment)
    if "torch" in sys.modules:
        _world.device  # noqa: B018, chosen now if it was not before
    _register_exit()
    signals.watch_engine(engine)
    mpi_lifecycle.before_finalize(MPI, mpi_lifecycle.stop_threads)  # if mpi4py has started MPI
    mpi_lifecycle.before_finalize(MPI, _before_finalize)
    _cut(_world)
    _check_transport(_world)
    _start_device_backend(backend)
    if engine.nccl is None:  # beside it only host staging is safe: see `utils.nccl_groups`
        _world.use_table(tuned_transports.for_job(measured, _world))
    return _world


def _start_device_backend(backend):
    try:
        device_backends.start(_world, backend)
    except UsageError:  # on all ranks, which may then call `init` with the other backend
        shutdown()
        raise


def connect(comm=None, timeout=None):
    """Start MPI and return `comm`, default COMM_WORLD, once all its ranks are here. Collective."""
    global _in_use, _sound
    MPI = launch.load_mpi(timeout=timeout, all_ranks=comm is None)
    if MPI.Is_finalized():
        raise UsageError("MPI.Finalize() has been called, and MPI cannot start again; call it last")
    launch.check_world(MPI)
    parent = MPI.COMM_WORLD if comm is None else comm
    _check_comm(MPI, parent)
    _in_use = True
    if _world is None:
        _register_exit()
    try:  # the collectives that follow have no deadline
        roll_call.await_all(MPI, parent, timeout or config.environment().timeout)
    except Timeout:
        _sound = False  # MPI's own end would wait for the others without one
        raise
    _divide_cores(MPI, parent)
    return parent


def _divide_cores(MPI, comm):
    """Divide the CPU masks that OpenMP would bind alike: see `cpu_binding`. Collective."""
    local = comm.Split_type(MPI.COMM_TYPE_SHARED, comm.Get_rank())
    bindings, local_rank = local.allgather(launch.core_binding()), local.Get_rank()
    local.Free()
    was_shared = cpu_binding.bind(bindings, local_rank)
    is_late = was_shared and bindings[local_rank].is_loaded and "torch" in sys.modules
    if is_late and comm.Get_rank() == 0 and sys.modules["torch"].get_num_threads() > 1:
        mpi_lifecycle.warn(0, "with OMP_PROC_BIND or OMP_PLACES, `import torch` has bound the "
                           "OpenMP threads of several ranks to the same cores, and only the main "
                           "threads can still move; start with `mpitrain launch`, or bind each "
                           "rank to its own cores with mpiexec or srun")


def init_ranks(ranks):
    """Call `init` on these ranks of COMM_WORLD. Collective over them only."""
    if _world is None:
        _take_device(config.device_backend())
    everyone = launch.load_mpi(all_ranks=False).COMM_WORLD
    rank, size = everyone.rank, everyone.size
    if rank not in ranks or len(set(ranks) & set(range(size))) < len(ranks):
        raise UsageError(f"comm={ranks!r}: give different ranks from 0 to {size - 1}, with this "
                         f"rank, {rank}, among them")
    comm = mpi_lifecycle.create_group(everyone, ranks)
    try:
        return init(comm)
    finally:
        comm.Free()


def _check_comm(MPI, comm):
    if not isinstance(comm, MPI.Comm) or comm == MPI.COMM_NULL:
        raise UsageError(f"comm={comm!r}: give an mpi4py communicator that contains this rank")
    if comm.Is_inter():
        raise UsageError("comm is an intercommunicator; merge it first: comm.Merge()")


def _check_same_setup(comm, backend):
    if backend not in (None, _world.device_backend) and not _world.reproducible:
        raise UsageError(f"device_backend={backend!r}, but mpitrain is already initialized with "
                         f"{_world.device_backend!r}; pass it to the first init(), or set "
                         "MPITRAIN_DEVICE_BACKEND")
    if comm is None or comm is _world:
        return
    MPI = launch.load_mpi()
    _check_comm(MPI, comm)
    if MPI.Comm.Compare(comm, _world.mpi) not in (MPI.IDENT, MPI.CONGRUENT):
        raise UsageError(f"comm makes this process rank {comm.rank} of {comm.size}, but mpitrain "
                         f"is already initialized on another group, as rank {_world.rank} of "
                         f"{_world.size}; call shutdown() first, or use Communicator.split()")


def _register_exit():
    """Let `_at_exit` run once, before the exit handlers that are registered so far."""
    atexit.unregister(_at_exit)
    atexit.register(_at_exit)
    atexit.register(exit_hooks.LastHandler())
    os.register_at_fork(after_in_child=_after_fork)


def _after_fork():
    """Leave a forked child the rank and size to read, but no way to act as the rank."""
    atexit.unregister(_at_exit)
    exit_hooks.last_hooks.clear()
    traces.forget()
    if _world is not None:
        _world.engine.disown()


def _before_finalize():
    """Shut down while MPI still works, if the program calls MPI.Finalize() itself."""
    if _world is None:
        return
    # In `finally: MPI.Finalize()`, the program's exception is why the ranks do not meet.
    cause, failure = sys.exc_info()[1], _world.engine.broken
    if isinstance(cause, Exception):  # another rank may end the job before it is raised
        text = f"MPI.Finalize() while handling {cause!r}"
        mpi_lifecycle.warn(launch.identity().rank, text, urgent=True)
    try:
        shutdown()
    except Error as error:
        failure = error
    if failure is not None:
        exit_hooks.fail(cause if isinstance(cause, Exception) else failure, launch.identity().rank)


def _environment():
    """Return what the variables say; the run directory stays where it is if the program goes."""
    run_dir = config.environment().run_dir
    if run_dir:
        config.prefer("RUN_DIR", os.path.abspath(run_dir))
    return config.environment()


def _take_device(backend=""):
    """Choose this rank's GPU before MPI begins, which may bind to the current one. Local.

    Only with NCCL or an imported torch, and if its launcher says which rank of the node this is;
    else it is chosen afterwards, at the latest at the first use of `comm.device`.
    """
    me = launch.identity()
    granted_gpus.check()
    if ("torch" in sys.modules or backend == "nccl") and me.source != "none":
        from mpitrain.executors.devices import device

        device.take(me.local_rank)


def is_initialized():
    """Return whether `init` has been called without a later `shutdown`. Local."""
    return _world is not None


def current():
    """Return the Communicator that `init` made; raises UsageError if there is none."""
    if _world is None:
        raise UsageError("no Communicator yet: call mpitrain.init() first")
    if _is_single and (group := default_group()) is not None:  # it may be younger than `_world`
        _refuse_separate(group.size())
    return _world


@handled.noting
def shutdown():
    """Finish pending work and free the Communicator, without finalizing MPI. Collective."""
    global _in_use, _is_single, _sound, _world
    if _world is None:
        return
    world, _world, _in_use, _is_single = _world, None, False, False
    sound, _sound = _sound, False  # until the end is reached
    engine = world.engine
    if engine.broken is None:
        exit_hooks.run_shutdown_hooks()
        engine.drain()
        if engine.nccl is not None:
            engine.nccl.drain()
        if engine.witness is not None:
            engine.witness.be_patient()  # rank 0 may have results to write, say
        world.caller.meet(world.setup_lane, "the end of the program")  # no verb of a rank meets it
    if engine.nccl is not None:
        engine.nccl.close()
    engine.close()
    if engine.witness is not None:
        engine.witness.close(well=engine.broken is None)
    if traces.started():
        if engine.broken is None:
            clocks.note(world.mpi, "clock at the end")
        traces.stop()
    if engine.broken is None:
        from mpitrain.executors.runners import library

        engine.free()
        world.mpi.Free()
        library.free()
        _sound = sound


def renew(timeout, **options):
    """Return the Communicator of all ranks; a new one, if that of any rank has failed. Collective.

    The arguments are those of `init`. What had failed cannot be ended well, so MPI is not, at exit.
    """
    if _world is not None:
        MPI, engine = launch.load_mpi(), _world.engine
        roll_call.await_all(MPI, _world.mpi, timeout or engine.timeout)
        if _world.mpi.allreduce(engine.broken is not None, MPI.LOR):
            # which changes nothing where it has failed itself
            engine.abort(Broken("another rank's Communicator has failed"))
            shutdown()
    return _open(timeout=timeout, **options)  # the backend compares the ranks with torch's


def _trace(world, directory):
    """Begin this rank's trace in `directory`, if one is given. Collective."""
    if not directory or launch.is_measuring():
        return
    failed = ""
    try:
        traces.start(directory, world.rank, world.size)
    except OSError as error:
        failed = f"trace={directory!r}: {error.strerror} on rank {world.rank}"
    failed = "; ".join(filter(None, world.all_gather_object(failed)))
    if failed:
        traces.stop()
        raise UsageError(f"{failed}; give a directory that every rank can write to")
    clocks.note(world.mpi, "clock at the start")
    traces.flush()  # so that it is known of a run that is killed


def _nodes(MPI, comm):
    """Return every rank's node, numbered by rank and by switch. A node's ranks share memory."""
    shared = comm.Split_type(MPI.COMM_TYPE_SHARED, comm.Get_rank())
    leader = shared.bcast(comm.Get_rank())
    shared.Free()
    leaders, switches = zip(*comm.allgather((leader, launch.switches())), strict=True)
    nodes = number_in_order(leaders)
    return nodes, number_by_switch(nodes, switches)


def _engine(MPI, comm, nodes, timeout, environment):
    """Return the engine that suits this MPI's thread level and this node's cores."""
    from mpitrain.executors.engine import engine
    from mpitrain.executors.runners import node, python

    crowded = _ranks_per_core(comm, nodes)
    runner = None
    if environment.executor != "python":
        from mpitrain.executors.runners import native

        near = len(set(nodes)) == 1  # else the kernel's work for TCP may be waiting for the core
        runner = native.make_runner(environment.native,
                                    polite=native.POLITE if near and crowded <= 1 else 0.0,
                                    near=near)
        if runner is None and environment.executor == "native":
            raise UsageError(f"MPITRAIN_EXECUTOR='native': {native.reason()}; run `make native`, "
                             "or leave it out for the Python executor")
    slots = runner.library if runner is not None and environment.executor == "auto" else None
    if slots is not None:
        node.allow_single_copy(slots, environment.mapped_buffers)
    made = engine.Engine(runner or python.PythonRunner(), timeout,
                         background=MPI.Query_thread() >= MPI.THREAD_SERIALIZED,
                         spin=0.0002, idle_spin=0.0 if crowded > 0.5 else 0.00005, slots=slots,
                         chunk=node.CHUNK if crowded <= 1 else node.CROWDED)
    if rdma.active_ports():  # or MPI could register memory after `rdma.inherit_pinned_memory`
        os.register_at_fork(before=made.seat.pause, after_in_parent=made.seat.resume)
    return made


def _configure_regions(world, environment):
    """Let the ranks of this node map each other's buffers, if they share slots."""
    from mpitrain.executors.runners import regions

    mapped = environment.mapped_buffers and world.local_size > 1 and world.default_lane.slots
    regions.configure(world.engine.slots if mapped else None, may_note=world.local_rank == 0)


def _watch(MPI, world, environment):
    """Begin this rank's status page and its watch thread."""
    run_dir = environment.run_dir
    from mpitrain.executors.watchdog.layout import agree_on_layout
    from mpitrain.executors.watchdog.watch import Watch

    # Pages are named by rank, and every sub-communicator has a rank 0: only one can use run_dir.
    if MPI.COMM_WORLD.Get_group().Translate_ranks([0], world.mpi.Get_group()) == [MPI.UNDEFINED]:
        run_dir = ""
    run, directory, layout = agree_on_layout(world.rank, world.all_gather_object, run_dir)
    comm = None
    if len(layout.ranks) > 1 and MPI.Query_thread() == MPI.THREAD_MULTIPLE:
        comm = world.mpi.Dup()
        world.engine.owned.append(comm)
    world.engine.witness = Watch(world.engine, comm, world.rank, world.size, directory, run=run,
                                  run_dir=run_dir, layout=layout, warn_after=environment.warn_after,
                                  sample_steps=steps.sample)


def _cut(world):
    """Decide after how many bytes messages are cut: by the table, else by how fast links are now.

    A table of one node holds the default for links between nodes: it says nothing of them.
    """
    from mpitrain.executors.engine import links
    from mpitrain.executors.runners.plan import piece_on

    inter = world.measured.machine.inter if world.measured else DEFAULT.inter
    if world.node_count == 1 or inter != DEFAULT.inter:
        world.engine.piece = piece_on(inter.beta)
    else:
        world.engine.piece = links.find_piece(world.engine, world.setup_lane, world.rank,
                                              world.nodes,
                                              lambda values: world.all_reduce(values, "max"))


def _check_transport(world):
    """Warn once if data goes over TCP although every node has an active RDMA port. Collective."""
    global _warned_of_tcp
    import numpy

    from mpitrain.executors.engine import links

    ports = rdma.active_ports()
    if world.node_count == 1 or not world.all_reduce(numpy.array([len(ports)]), "min")[0]:
        return
    transport = links.find_transport(world.engine, world.setup_lane, world.rank, world.nodes)
    over_tcp = transport == "TCP"
    first = world.all_reduce(numpy.array([world.rank if over_tcp else world.size]), "min")[0]
    if first == world.rank and not _warned_of_tcp:
        _warned_of_tcp = True
        mpi_lifecycle.warn(world.rank, "data between nodes goes over TCP although the RDMA port "
                         f"{', '.join(ports)} is active; {rdma.TCP_REMEDY}")


def _ranks_per_core(comm, nodes):
    """Return how many ranks of this node share a core, counting the cores that they may use."""
    local = comm.Split(nodes[comm.Get_rank()])
    masks = local.allgather(cpu_share.find() or range(os.cpu_count() or 1))
    local.Free()
    return len(masks) / max(1, len(set().union(*masks)))


def _at_exit(is_last=False):
    """End MPI if all is well. After a failure MPI_Finalize, and `shutdown`, would wait for others.

    Then the process leaves as it is, and mpiexec ends the other ranks.
    """
    # last_value: the exception that ends the program, if one does
    well = _sound and not (_in_use and hasattr(sys, "last_value"))
    if _world is not None:
        well = well and _world.engine.broken is None
        if not well:
            for lane in _world.engine.lanes:
                lane.give_up()
    if well:
        gloo_exit.note_groups()
        try:
            if gloo_exit.groups and not is_last:  # the remaining exit handlers may use them
                if _world is not None:
                    exit_hooks.run_shutdown_hooks()
                traces.stops_at_exit = False  # `shutdown` still adds to the trace
                exit_hooks.last_hooks.extend([lambda: _at_exit(is_last=True), traces.stop])
                return
            gloo_exit.disconnect_later()
            shutdown()
        except Error as error:
            exit_hooks.fail(error, launch.identity().rank)
        launch.finalize_at_exit(int(hasattr(sys, "last_value")))
        return
    gloo_exit.name_ended_rank()
    if _world is not None and _world.engine.nccl is not None:
        _world.engine.nccl.abort(Broken("the program has failed"))
    exit_hooks.before_unfinalized_exit(_world.engine.broken if _world is not None else None)
    if not (launch.finalizes() or mpi_lifecycle.aborting.is_set()):
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(1)  # mpi4py, imported before `init`, would end MPI next
