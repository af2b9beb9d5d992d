"""`mpitrain preflight --transports`: finds the fastest GPU transport for a job without NCCL."""

import time
from pathlib import Path

from mpitrain import config
from mpitrain.cli.transports import selection
from mpitrain.cli.transports.launcher import TrialLauncher
from mpitrain.collectives.machine import DEFAULT
from mpitrain.comm import table

SECONDS = 120  # for each trial; its first import from a parallel file system can take a minute


def choose(run_dir: str, ranks: int, launch_options: list[str]) -> None:
    """Try the transports with the job's own launch, and leave the choice in `run_dir`."""
    path = Path(run_dir, table.OF_PREFLIGHT)
    path.unlink(missing_ok=True)  # an earlier start ran on other nodes
    backend = config.device_backend()
    if ranks < 2 or backend == "nccl" or config.environment().table:
        return
    if not selection.has_cuda_driver():
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    launcher = TrialLauncher(ranks, launch_options, directory=run_dir)
    fields: dict[str, object] = {}
    if not backend:
        nccl = selection.try_one(launcher, selection.NCCL, SECONDS)
        _show(f"nccl: {nccl.describe()}")
        if nccl.status != "failed":
            return
        fields["nccl_failure"] = nccl.cause
    transport = selection.HOST_STAGING
    if passed := selection.try_over_mpi(launcher, _show, SECONDS):
        best = selection.fastest(passed)
        transport = best.transport
        fields |= selection.table_fields(best)
    how = "mpitrain preflight --transports"
    about = {"when": time.strftime("%F"), "where": f"{ranks} ranks", "how": how}
    table.write(path, table.document(about, DEFAULT, {}) | fields)
    _show(f"GPU tensors will use {transport}")


def _show(text: str) -> None:
    print(f"preflight: {text}", flush=True)
