"""What is wrong between ranks: each check a function of all ranks' Facts, so each can be shown to
fail. A check returns (verdict, what was found, remedy).
"""

from itertools import combinations

from mpitrain.cli.doctor.finding import Finding
from mpitrain.cli.launcher.layout import abbreviate
from mpitrain.runtime import launch
from mpitrain.utils import filesystem, rdma, shared_memory

CLOCK_WARN = 0.5         # seconds: logs and traces of different nodes are put in order by them
SPACE_WARN = 5 << 30     # bytes
LINK_WARN = 0.5          # of a port's speed: TCP gets 10 to 30 % of InfiniBand's or Slingshot's


def check_world(ranks):
    first = ranks[0]
    hosts = len({r.host for r in ranks})
    found = f"{_counted([first.size], 'rank')} on {_counted([hosts], 'node')}"
    if first.size >= first.told:
        return "PASS", found, ""
    return ("FAIL", f"the launcher counts {first.told} ranks, MPI sees {first.size}",
            "launcher and MPI do not belong together: use `mpitrain launch`, or srun --mpi=pmix "
            "(Open MPI) or --mpi=pmi2 (MPICH)")


def check_thread_level(ranks):
    least = min(r.level for r in ranks)
    found = launch.THREAD_LEVELS[least]
    return ("PASS", found, "") if least == 3 else (
        "WARN", found, "less communication overlaps; use an MPI with MPI_THREAD_MULTIPLE "
        "(MVAPICH2 needs MV2_ENABLE_AFFINITY=0 for it)")


def check_masks(ranks):
    """A mask of one core for several threads, or masks that overlap in part, are wrong binding."""
    for a in ranks:
        if len(a.mask) < a.threads:
            return ("FAIL", f"rank {a.rank} on {a.host} has {a.threads} threads on {len(a.mask)} "
                    f"cores ({_cores(a.mask)})", "export SRUN_CPUS_PER_TASK, or bind with "
                    "mpiexec --bind-to none; or lower OMP_NUM_THREADS")
    for local in _by_host(ranks).values():
        distinct = {frozenset(r.mask): r for r in reversed(local)}  # the first rank of each mask
        for a, b in combinations(sorted(distinct.values(), key=lambda r: r.rank), 2):
            if both := set(a.mask) & set(b.mask):
                return ("WARN", f"ranks {a.rank} and {b.rank} on {a.host} share the cores "
                        f"{_cores(sorted(both))} of {_cores(a.mask)} and {_cores(b.mask)}",
                        "bind the ranks to cores of their own, or none of them")
    return "PASS", f"each rank may use {_counted((len(r.mask) for r in ranks), 'core')}", ""


def _count_cores(ranks):
    return len({core for r in ranks for core in r.mask})


def check_cores(ranks):
    for host, local in sorted(_by_host(ranks).items()):
        cores = _count_cores(local)
        threads = sum(r.threads for r in local)
        if threads > cores:
            share = cores // len(local)
            return ("WARN", f"{host}: {len(local)} ranks x {_span(r.threads for r in local)} "
                    f"threads = {threads} on {cores} cores",
                    f"export OMP_NUM_THREADS={share}, or start fewer ranks" if share else
                    f"start at most {cores} ranks on that host")
    return "PASS", f"{_counted((r.threads for r in ranks), 'thread')} per rank", ""


def check_hyperthreads(ranks):
    for r in ranks:
        if r.siblings and r.threads > len(r.mask) - sum(len(g) - 1 for g in r.siblings):
            return ("WARN", f"rank {r.rank} on {r.host} computes on both hardware threads of cores "
                    f"({_cores(r.siblings[0])})", "try --hint=nomultithread, or half of the "
                    "threads; which is faster depends on the machine")
    return "PASS", "no core runs two compute threads", ""


def check_versions(ranks):
    for name in sorted({name for r in ranks for name in r.versions}):
        odd = _odd({r.rank: r.versions.get(name, "none") for r in ranks})
        if odd:
            return "FAIL", f"{name}: {odd}", "use one environment, on a file system that all share"
    return "PASS", ", ".join(f"{n} {v}" for n, v in sorted(ranks[0].versions.items())), ""


def check_code(ranks):
    odd = _odd({r.rank: r.code for r in ranks})
    return ("FAIL", f"mpitrain's own sources differ: {odd}", "install mpitrain once, where all "
            "nodes see it, or again on the nodes that have an older copy") if odd else (
        "PASS", ranks[0].code, "")


def check_mpi(ranks):
    odd = _odd({r.rank: r.mpi for r in ranks})
    return ("FAIL", odd, "one MPI for all ranks: check modules and LD_LIBRARY_PATH on all nodes"
            ) if odd else ("PASS", ranks[0].mpi, "")


def check_clock(ranks):
    if len(_by_host(ranks)) == 1:
        return "SKIP", "one node", ""
    worst = max(ranks, key=lambda r: abs(r.clock) - r.error)
    if abs(worst.clock) - worst.error < CLOCK_WARN:
        bound = max(abs(r.clock) + r.error for r in ranks)
        return "PASS", f"all clocks are within {1e3 * bound:.2f} ms of rank 0's", ""
    found = f"rank {worst.rank} on {worst.host} is {worst.clock:+.4f} s from rank 0"
    return ("WARN", found, "run chrony or ntp on that node; until then logs of different nodes "
            "cannot be put in order")


def check_directory(ranks):
    for r in ranks:
        if r.writes:
            return ("FAIL", f"rank {r.rank} on {r.host}, {r.directory}: {r.writes}",
                    "checkpoints need write, fsync and rename: give another --directory")
    blind = [r for r in ranks if not r.shared]
    if blind:
        return ("FAIL", f"{blind[0].directory} is not the same directory on rank 0 and rank "
                f"{blind[0].rank} ({blind[0].host})", "give one on a file system that all share")
    return "PASS", f"{ranks[0].directory}: write, fsync and rename", ""


def check_shared_writes(ranks):
    """Checkpoints rely on concurrent writes to one file only where its type promises them."""
    mounts, nodes = sorted({r.mount for r in ranks}), len({r.host for r in ranks})
    where = f"{', '.join(mounts)}, {_counted([nodes], 'node')}"
    for r in ranks:
        if r.own_files:
            return ("FAIL", f"{where}: rank {r.rank} on {r.host}, with a file for each rank: "
                    f"{r.own_files}", "checkpoints are not safe here: give another --directory")
    lost = next((r.one_file for r in ranks if r.one_file), "")
    found = f"{where}: concurrent writes to one file " + (f"fail ({lost})" if lost else "read back")
    if not filesystem.is_coherent(mounts, nodes):
        return "PASS", f"{found}; checkpoints use one writer for each file, which works", ""
    return ("FAIL", found, "use mt.Checkpoints(coherent=False) or mode='sharded'") if lost else (
        "PASS", found, "")


def check_locks(ranks):
    for r in ranks:
        if r.locks:
            return ("WARN", f"rank {r.rank} on {r.host}, {r.directory}: {r.locks}", "checkpoints "
                    "take no locks; for other HDF5 files export HDF5_USE_FILE_LOCKING=FALSE")
    return "PASS", "files can be locked", ""


def check_space(ranks):
    least = min(ranks, key=lambda r: r.free)
    found = f"{least.free >> 20} MiB free in {least.directory}"
    return ("PASS", found, "") if least.free >= SPACE_WARN else (
        "WARN", found, "a checkpoint needs 12 to 16 bytes for each parameter, and several are kept")


def check_shared_memory(ranks):
    for host, local in _by_host(ranks).items():
        if len(local) > shared_memory.MOST:
            return ("WARN", f"{host} has {len(local)} ranks; shared memory supports "
                    f"{shared_memory.MOST}", "start fewer ranks with more threads each")
        free, cores = local[0].shm_free, _count_cores(local)
        if free < (need := shared_memory.slots_nbytes(len(local), cores)):
            return ("WARN", f"{host} has {free >> 20} MiB free in /dev/shm after MPI_Init; its "
                    f"{len(local)} ranks need about {shared_memory.mib(need)} MiB more",
                    shared_memory.REMEDY)
    return "PASS", f"{min(r.shm_free for r in ranks) >> 20} MiB free in /dev/shm", ""


def check_gpus(ranks):
    some = any(r.gpus for r in ranks)
    if hosts := sorted({r.host for r in ranks if not r.gpus and (some or r.granted_gpus)}):
        reason = "other ranks have one" if some else "Slurm has granted GPUs"
        return ("FAIL", f"no usable GPU on {abbreviate(hosts)}, although {reason}",
                "check the driver, CUDA_VISIBLE_DEVICES and torch's build there, or exclude it")
    seen = {}
    for r in ranks:
        for gpu in r.gpus:
            if (r.host, gpu) in seen:
                return ("FAIL", f"ranks {seen[r.host, gpu]} and {r.rank} on {r.host} use the same "
                        "GPU", "start as many ranks per node as it has GPUs, with "
                        "--gpus-per-node and --gpu-bind=none; exclude a node that has lost one")
            seen[r.host, gpu] = r.rank
    return "PASS", f"{_counted([len(seen)], 'GPU')}, none shared" if seen else "no GPU", ""


def check_ports(ranks):
    """Nodes of one kind have ports of one speed: a bad cable or module makes them slower."""
    fastest = {}
    for r in ranks:
        for name, speed in r.ports.items():
            fastest[name] = max(fastest.get(name, 0.0), speed)
    for r in ranks:
        for name, speed in r.ports.items():
            if speed < fastest[name]:
                return ("WARN", f"{name} runs at {_gigabits(speed)} on {r.host}, elsewhere at "
                        f"{_gigabits(fastest[name])}", "exclude that node, and report it")
    told = ", ".join(f"{name} {_gigabits(speed)}" for name, speed in sorted(fastest.items())[:4])
    return ("PASS", told, "") if told else ("SKIP", "no network port reports its speed", "")


def check_links(ranks):
    """The fastest port is what the MPI should use."""
    measured = [r for r in ranks if r.link]
    worst = min(measured, key=lambda r: r.link, default=None)
    if worst is None:
        return "SKIP", "one node", ""
    found = f"{worst.host} to {worst.peer}: {_gigabits(worst.link)}"
    for r in measured:
        name = max(r.ports, key=r.ports.get, default=None)
        if name and r.link < LINK_WARN * r.ports[name]:
            over_rdma = r.traffic and r.traffic.transport == "RDMA"
            return ("WARN", f"{r.host} to {r.peer}: {_gigabits(r.link)}, of the "
                    f"{_gigabits(r.ports[name])} of {name}",
                    "RDMA is in use: look for a slower port, congestion or busy cores" if over_rdma
                    else "the MPI may be using TCP or another port: use the site's own, built for "
                    "this network; see ucx_info -d, fi_info")
    return "PASS", found, ""


def check_transport(ranks):
    senders = [r for r in ranks if r.traffic]
    if not senders:
        return "SKIP", "one node", ""
    wrong = [r for r in senders if r.rdma_ports and "TCP" in r.traffic.transport]
    r = (wrong or senders)[0]
    nbytes, rdma_bytes, segments = r.traffic
    ports = ", ".join(r.rdma_ports)
    counted = ("no RDMA port is active" if not ports else f"{ports} has no counter"
               if rdma_bytes is None else f"{ports} counted {rdma_bytes >> 10} KiB")
    found = (f"{r.traffic.transport}: {r.host} sent {nbytes >> 10} KiB; {counted}; {segments} TCP "
             "segments")
    return ("WARN", found, rdma.TCP_REMEDY) if wrong else ("PASS", found, "")


def check_locked_memory(ranks):
    for r in ranks:
        if r.memlock:
            return "WARN", f"rank {r.rank} on {r.host}: {r.memlock}", rdma.MEMLOCK_REMEDY
    has_rdma = any(r.rdma_ports for r in ranks)
    return "PASS", "enough for RDMA" if has_rdma else "no RDMA port needs it", ""


CHECKS = {
    "world": check_world, "mpi library": check_mpi, "thread level": check_thread_level,
    "masks": check_masks, "cores": check_cores, "hyper-threads": check_hyperthreads,
    "gpus": check_gpus, "versions": check_versions, "code": check_code, "clock": check_clock,
    "ports": check_ports, "links": check_links, "transport": check_transport,
    "locked memory": check_locked_memory, "directory": check_directory,
    "shared writes": check_shared_writes, "locks": check_locks, "space": check_space,
    "shared memory": check_shared_memory,
}


def examine(ranks):
    """Return the Finding of every check, in the table's order."""
    return [Finding(name, *check(ranks)) for name, check in CHECKS.items()]


def _by_host(ranks):
    hosts = {}
    for r in ranks:
        hosts.setdefault(r.host, []).append(r)
    return hosts


def _odd(values):
    """Say which ranks differ from the most, '' if none does. values: {rank: value}."""
    counted = sorted(set(values.values()), key=lambda v: -list(values.values()).count(v))
    if len(counted) < 2:
        return ""
    others = [rank for rank, value in values.items() if value != counted[0]]
    return (f"{values[others[0]]} on rank{'s' * (len(others) > 1)} "
            f"{', '.join(map(str, others[:8]))}, {counted[0]} on the others")


def _span(numbers):
    low, *_, high = sorted([*numbers] * 2)
    return str(low) if low == high else f"{low} to {high}"


def _gigabits(speed):
    return f"{speed * 8e-9:.3g} Gb/s"


def _counted(numbers, noun):
    span = _span(numbers)
    return f"{span} {noun}" + "s" * (span != "1")


def _cores(cores):
    return ",".join(map(str, cores[:16])) + (",..." if len(cores) > 16 else "")
