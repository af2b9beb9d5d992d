"""The command `mpitrain bench`: a table of benchmarks, whose modules are loaded when they run."""

import importlib

from mpitrain import config
from mpitrain.cli.launcher.ranks import with_ranks

COLLECTIVE = "mpitrain.cli.bench.collective"
# benchmark: the module that times it, and what that is. Its check(arguments) raises UsageError,
# before ranks are started; its main(arguments) -> exit code runs in every rank.
BENCHMARKS = {
    "all_reduce": (COLLECTIVE, "the sum of all ranks, on all ranks"),
    "reduce_scatter": (COLLECTIVE, "the sum of all ranks, a chunk on each"),
    "all_gather": (COLLECTIVE, "the chunks of all ranks, on all ranks"),
    "broadcast": (COLLECTIVE, "one rank's buffer, on all ranks"),
    "all_to_all": (COLLECTIVE, "from every rank a block to every rank"),
    "matrix": ("mpitrain.cli.bench.matrix", "those five through comm, torch.distributed and the "
               "Horovod API"),
    "p2p": (COLLECTIVE, "latency between the first and last rank: half a round trip"),
    "ckpt": ("mpitrain.cli.bench.ckpt", "saving and loading a checkpoint"),
    "step": ("mpitrain.cli.bench.step", "a training step: each schedule, DDP, and no "
             "communication"),
    "run": ("mpitrain.cli.bench.run", "what mt.Run adds to a short step, against a plain loop"),
    "finetune": ("mpitrain.cli.bench.finetune", "time to a held-out loss, against DDP's hooks"),
    "hsdp": ("mpitrain.cli.bench.hsdp", "an FSDP2 step with each method, against plain HSDP"),
    "recovery": ("mpitrain.cli.bench.recovery", "restart after a killed rank, against torchrun; "
                 "cost of snapshots"),
    "memory": ("mpitrain.cli.bench.memory", "peak memory of a rank with each method"),
    "data": ("mpitrain.cli.bench.data", "reading compressed images from HDF5, against h5py"),
    "codes": ("mpitrain.cli.bench.compressors", "throughput of the compressors, in one process"),
}
WITHOUT_RANKS = {"codes", "data", "recovery"}


def main(argv):
    """Run a benchmark in this rank, or start ranks that do; return the exit code."""
    if not argv or argv[0] in ("-h", "--help"):
        print(_usage())
        return 0 if argv else 2
    config.check_names(argv[:1], BENCHMARKS, what="benchmark")
    module = importlib.import_module(BENCHMARKS[argv[0]][0])
    if argv[0] in WITHOUT_RANKS:
        return module.main(argv)
    return with_ranks("mpitrain.bench", argv, module.check, module.main)


def _usage():
    rows = [f"  {name:<15} {what}" for name, (_, what) in BENCHMARKS.items()]
    return "\n".join(["usage: mpitrain bench BENCHMARK [-n RANKS] ...   "
                      "(mpitrain bench BENCHMARK -h tells more)", *rows])
