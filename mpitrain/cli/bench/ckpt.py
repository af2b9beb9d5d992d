"""Saving and loading a checkpoint: what `mpitrain bench ckpt` times in every rank.

The ways take turns, one each in a round, in another order in each, so that what drifts, drifts for
all: the disk of a virtual machine is slower once so many bytes are written. Ratios are taken within
rounds. A way's time is that of the slowest rank. The roofs: `raw_write` writes and fsyncs the same
bytes into one file, each rank its share; `raw_read` reads the whole file into memory that is there
already, on every rank; `copy` copies this rank's share into memory that is there already. Reads
come from the page cache unless --cold, which asks the kernel to drop the file before each.
Checkpoints() is made a second before a load is timed: a program builds its model meanwhile, and a
process lists the newest file.

All that write leave a new file or directory and fsync it; what it takes the place of is removed
after the time was taken, and how long that took is a column of its own. save and sharded do it
themselves, in a thread; there it is how long the thread went on, which includes reading a new
checkpoint before the last verified one is removed. dcp is torch's own writer with its
defaults: it fsyncs its files, but not their directory, and makes no checksums, as torch_save.
"""

import os
import random
import shlex
import shutil
import time

import numpy

from mpitrain.checkpoint.storage import files
from mpitrain.cli.common.args import BenchParser, check_at_least, parse_names
from mpitrain.cli.common.statistics import median, quartiles, ratios
from mpitrain.errors import UsageError

PEERS = ("dcp", "torch_save")
OURS = ("raw_write", "save", "sharded", "copy", "async", "raw_read", "load", "unverified")
WRITES = ("raw_write", "save", "sharded", "dcp_save", "torch_save")
ROOFS = {"save": "raw_write", "sharded": "raw_write", "async": "copy", "load": "raw_read",
         "unverified": "raw_read", "dcp_save": "raw_write", "torch_save": "raw_write",
         "dcp_load": "raw_read", "torch_load": "raw_read"}


def check(argv):
    """Return the options of `mpitrain bench ckpt ...`; raises UsageError. Local."""
    parser = BenchParser("ckpt", "Time saving and loading a checkpoint against raw file access.")
    add = parser.add_argument
    add("-n", "--ranks", help="ranks to start, outside a job (default: 2)")
    add("--mib", type=int, default=1024, help="state in MiB")
    add("--tensors", type=int, default=96, help="number of tensors")
    add("--rounds", type=int, default=7, help="repetitions")
    add("--peers", default="", help="dcp (torch.distributed.checkpoint over gloo), torch_save")
    add("--directory", default="bench-ckpt.tmp", help="a new directory on the file system to time; "
        "it is removed afterwards")
    add("--cold", action="store_true", help="drop files from the page cache before they are read")
    add("--dtensors", action="store_true", help="shard each tensor over the ranks, as FSDP2 does")
    chosen = parser.parse(argv)
    check_at_least(chosen, mib=1, tensors=1, rounds=1)
    if os.path.exists(chosen.directory):
        raise UsageError(f"--directory={chosen.directory!r} is there already, and would be removed")
    chosen.peers = parse_names("peer", chosen.peers, PEERS)
    if chosen.dtensors and "torch_save" in chosen.peers:
        raise UsageError("--peers=torch_save saves rank 0's tensors only: leave out --dtensors")
    return chosen


def main(argv):
    """Run the benchmark; rank 0 prints. Collective; returns the exit code."""
    chosen = check(argv)
    import mpitrain
    from mpitrain.cli.bench import peers
    from mpitrain.cli.bench.provenance import provenance

    comm = mpitrain.init(device_backend="mpi")
    try:
        ways = made(comm, chosen)
        samples = measured(comm, ways, chosen)
        ways["save"].__self__.close()
    finally:
        comm.barrier()
        if comm.rank == 0:
            shutil.rmtree(chosen.directory, ignore_errors=True)
    where = provenance(comm, ["mpitrain", "bench", *map(shlex.quote, argv)])
    if comm.rank == 0:
        print(table(samples, chosen, where))
    peers.end(comm)
    mpitrain.shutdown()
    return 0


def made(comm, chosen):
    """Return name -> function that is timed, in the order of a round. Collective."""
    import torch

    from mpitrain.cli.bench.peers import gloo_group

    torch.manual_seed(0)
    count = chosen.mib * (1 << 18) // chosen.tensors
    model = torch.nn.ParameterDict({f"layer{k:04d}": torch.nn.Parameter(torch.randn(count))
                                    for k in range(chosen.tensors)})
    state = Own(comm, chosen.directory, model)
    if chosen.dtensors:
        gloo_group(comm)
        state.shard()
    ways = {name: getattr(state, name) for name in OURS if name != "async"}
    ways["async"] = state.asynchronous
    if "dcp" in chosen.peers:
        gloo_group(comm)
        ways |= {"dcp_save": state.dcp_save, "dcp_load": state.dcp_load}
    if "torch_save" in chosen.peers:
        ways |= {"torch_save": state.torch_save, "torch_load": state.torch_load}
    return ways


class Own:
    """The state, and every way to put it on disk and to get it back."""

    def __init__(self, comm, directory, model):
        from mpitrain.checkpoint import Checkpoints

        self.comm, self.directory, self.model = comm, directory, model
        self.shared = Checkpoints(directory, keep=1, comm=comm)
        self.shards = Checkpoints(os.path.join(directory, "sharded"), keep=1, mode="sharded",
                                  comm=comm)
        self.step = self.turn = 0
        self.paths, self.replaced = {}, None
        tensors = [tensor.detach() for tensor in model.parameters()]
        total = sum(tensor.numel() for tensor in tensors)
        lo, hi = (total * rank // comm.size // 1024 * 1024 if rank < comm.size else total
                  for rank in (comm.rank, comm.rank + 1))  # whole pages, as good as it gets
        flat = numpy.concatenate([tensor.numpy() for tensor in tensors])
        self.share = memoryview(flat[lo:hi].copy()).cast("B")
        self.spare = numpy.zeros(len(self.share), numpy.uint8)
        self.whole = memoryview(numpy.zeros(total, numpy.float32)).cast("B")
        self.start, self.read_from = 4 * lo, 0

    def shard(self):
        """Keep only this rank's shard of each tensor; `raw_read` then reads its share."""
        import torch
        from torch.distributed.tensor import Shard, distribute_tensor, init_device_mesh

        mesh = init_device_mesh("cpu", (self.comm.size,))
        for name, whole in self.model.items():
            self.model[name] = torch.nn.Parameter(
                distribute_tensor(whole.detach(), mesh, [Shard(0)], src_data_rank=None))
        self.whole, self.read_from = memoryview(self.spare), self.start

    def close(self):
        """End the writer processes."""
        self.shared.close()

    def path(self, name):
        """Return where `name` was written last."""
        return self.paths[name]

    def anew(self, name):
        """Return where `name` is to be written now; what it wrote last is for `tidy` to remove."""
        self.turn += 1
        self.replaced = self.paths.get(name)
        self.paths[name] = os.path.join(self.directory, f"{name}{self.turn}")
        return self.paths[name]

    def tidy(self):
        """Return when what the last way has replaced is gone."""
        self.shared.wait()
        self.shards.wait()
        if self.replaced and self.comm.rank == 0:
            files.remove(self.replaced)
        self.replaced = None

    def raw_write(self):
        """Write and fsync this rank's share into one new file."""
        path = self.anew("raw")
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o666)
        at, view = self.start, self.share
        while len(view):
            written = os.pwrite(descriptor, view[:1 << 20], at)
            at, view = at + written, view[written:]
        os.fsync(descriptor)
        os.close(descriptor)
        self.comm.barrier()

    def save(self):
        """Save as users do."""
        self.step += 1
        self.shared.save(self.step, model=self.model)

    def sharded(self):
        """Save into a file of each rank."""
        self.turn += 1  # a new step, as in `save`: a replacement may have to be read back
        self.shards.save(self.turn, model=self.model)

    def copy(self):
        """Copy this rank's share."""
        self.spare[:] = numpy.frombuffer(self.share, numpy.uint8)

    def asynchronous(self):
        """Save without waiting for the disk."""
        self.step += 1
        self.shared.save(self.step, model=self.model, blocking=False)

    def raw_read(self):
        """Read the whole file."""
        with open(self.path("raw"), "rb", buffering=0) as file:
            view = self.whole
            file.seek(self.read_from)
            while len(view):
                view = view[file.readinto(view[:8 << 20]):]

    def load(self):
        """Load as users do: verified."""
        assert self.fresh.load(model=self.model) == self.step

    def unverified(self):
        """Load without reading the checksums."""
        assert self.fresh.load(model=self.model, verify=False) == self.step

    def dcp_save(self):
        """Save with torch.distributed.checkpoint."""
        import torch.distributed.checkpoint as dcp

        dcp.save({"model": self.model.state_dict()}, checkpoint_id=self.anew("dcp"))

    def dcp_load(self):
        """Load with torch.distributed.checkpoint."""
        import torch.distributed.checkpoint as dcp

        dcp.load({"model": self.model.state_dict()}, checkpoint_id=self.path("dcp"))

    def torch_save(self):
        """Save from rank 0, with fsync, as most scripts do."""
        import torch

        path = self.anew("torch")
        if self.comm.rank == 0:
            with open(path, "wb") as file:
                torch.save(self.model.state_dict(), file)
                os.fsync(file.fileno())
        self.comm.barrier()

    def torch_load(self):
        """Load on every rank."""
        import torch

        self.model.load_state_dict(torch.load(self.path("torch"), weights_only=True))

    def settle(self):
        """Let nothing of one way be left over for the next."""
        self.comm.barrier()
        if self.comm.rank == 0:
            os.sync()
        self.comm.barrier()

    def reopen(self):
        """Open the directory as a program does that begins."""
        from mpitrain.checkpoint import Checkpoints

        self.fresh = Checkpoints(self.directory, keep=1, comm=self.comm)
        time.sleep(1)

    def prepare_read(self, cold):
        """Drop all that was written from the page cache, or see to it that all is in there."""
        for folder, _, found in os.walk(self.directory) if self.comm.rank == 0 else ():
            for name in found:
                with open(os.path.join(folder, name), "rb", buffering=0) as file:
                    if cold:
                        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                    while not cold and file.readinto(self.spare):
                        pass
        self.comm.barrier()


def measured(comm, ways, chosen):
    """Return {name: (seconds in each round, seconds of removing what it replaced)}.

    Of the slowest rank; a first round is not counted.
    """
    state = ways["save"].__self__
    samples = numpy.zeros((2, len(ways), chosen.rounds + 1))
    order = list(enumerate(ways.items()))
    for turn in range(chosen.rounds + 1):
        for number, (name, act) in order:
            if "copy" not in name:
                state.settle()
            if name in ("load", "unverified"):
                state.reopen()
            if "load" in name or "read" in name or name == "unverified":
                state.prepare_read(chosen.cold)
            begun = time.perf_counter()
            act()
            ended = time.perf_counter()
            state.tidy()
            samples[:, number, turn] = ended - begun, time.perf_counter() - ended
        random.Random(turn).shuffle(order)
    comm.all_reduce(samples, "max")
    return {name: (list(samples[0, number, 1:]), list(samples[1, number, 1:]))
            for number, name in enumerate(ways)}


def table(samples, chosen, where):
    """Return what rank 0 prints."""
    kind = "DTensors" if chosen.dtensors else "tensors"
    lines = [*where.values(),
             f"{chosen.mib} MiB in {chosen.tensors} {kind}, {chosen.rounds} rounds, reads "
             f"{'from disk' if chosen.cold else 'from the page cache'}; seconds of the slowest "
             "rank, median and quartiles; relative speed: median of the ratios per round",
             f"{'':<12} {'s':>8} {'quartiles':>17} {'GiB/s':>7} {'removal':>8}  relative speed"]
    for name, (seconds, removal) in samples.items():
        middle, (low, high) = median(seconds), quartiles(seconds)
        gone = f"{median(removal):>8.3f}" if name in WRITES else f"{'':>8}"
        lines.append(f"{name:<12} {middle:>8.3f} {low:>8.3f} {high:>8.3f} "
                     f"{chosen.mib / 1024 / middle:>7.2f} {gone}  {_of_roof(name, samples)}")
    return "\n".join(lines)


def _of_roof(name, samples):
    """Return how `name` compares with its roof, '' if it has none."""
    if name not in ROOFS:
        return ""
    (mine, _), (roof, _) = samples[name], samples[ROOFS[name]]
    if ROOFS[name] == "copy":
        return f"{median(ratios(mine, roof)):.2f} copies"
    return f"{100 * median(ratios(roof, mine)):.0f} % of {ROOFS[name]}"
