"""The measured table as a file: where it lies, reading it, writing it. Its format: `measured`.

`mpitrain tune` writes one, `mpitrain.init` reads it: rank 0 alone, for all. Looked for in this
order: what MPITRAIN_TABLE names ('none': no table), table.json in the run directory, the user's
own for this MPI and this kind of host. A home directory may serve several machines, so that one is
named after the MPI and the host, without the digits that number a cluster's nodes.

A batch job's preflight writes another table, transport.json in the run directory. Only its GPU
transports count. They replace those of the first table, unless MPITRAIN_TABLE is set.
"""

import json
import os
import platform
import re
from dataclasses import replace
from pathlib import Path

from mpitrain import config
from mpitrain.collectives import TABLE
from mpitrain.collectives.measured import measured
from mpitrain.errors import UsageError
from mpitrain.utils import filesystem, mpi_library, textfile

MAX_BYTES = 1 << 20
OF_PREFLIGHT = "transport.json"


def usual_place(environment, vendor, *, keep_position=False):
    """Return the Path of the user's own table for this kind of host and the MPI of `vendor`."""
    host = platform.node().split(".")[0].rstrip("0123456789").rstrip("-") or "host"
    if not keep_position:  # of a Cray EX node; older tables have it. x3 is Polaris, x4 Aurora.
        host = re.sub(r"^(x\d)\d+c\d+s\d+b\d+n$", r"\1", host)
    return (Path(environment.config_home) / "mpitrain"
            / f"{vendor.lower().replace(' ', '')}-{host}.json")


def find(environment, vendor):
    """Return the Path of the table to use, or None if there is none."""
    if environment.table:
        return None if environment.table == "none" else Path(environment.table)
    places = [Path(environment.run_dir) / "table.json"] if environment.run_dir else []
    places += [usual_place(environment, vendor, keep_position=keep) for keep in (False, True)]
    for place in set(places):  # `mpitrain tune` may just have run on another node
        filesystem.revalidate(place)
    return next((place for place in places if os.path.isfile(place)), None)  # a home may be closed


def read(path):
    """Return the Measured in the file `path`; raises UsageError naming what is wrong with it."""
    filesystem.revalidate(path)
    try:
        written = textfile.read(path, MAX_BYTES)
        if not written.strip():
            raise ValueError("the file is empty")
        return measured(json.loads(written), TABLE)
    except OSError as error:
        reason = error.strerror
    except (ValueError, OverflowError, RecursionError) as error:
        reason = textfile.shorten(str(error))
    raise UsageError(f"measured table {str(path)!r}: {reason}; run `mpitrain tune` again, remove "
                     "the file, or set MPITRAIN_TABLE=none")


def document(about, machine, best):
    """Return the table as it is written: see `collectives.measured`. Pure."""
    return {"measured": about,
            "machine": {"intra": list(machine.intra), "inter": list(machine.inter),
                        "gamma": machine.gamma, "adapters": machine.adapters},
            "best": best}


def write(path, document):
    """Write `document` to `path`, whole or not at all, once it is seen to be valid. Local."""
    measured(document, TABLE)
    path = Path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    filesystem.replace_file(path, text(document).encode(), durable=True)


def text(document):
    """Return `document` as JSON with one row a line."""
    rows = {name: ["[" + ", ".join(map(json.dumps, row)) + "]" for row in entries]
            for name, entries in document["best"].items()}
    best = ",\n".join(f'  "{name}": [\n    ' + ",\n    ".join(entries) + "]"
                      for name, entries in rows.items())
    others = "".join(f'"{name}": {json.dumps(value)},\n' for name, value in document.items()
                     if name not in ("measured", "best"))
    return (f'{{"measured": {json.dumps(document["measured"], indent=2)},\n'
            f'{others}"best": {{\n{best}}}}}\n')


def shared(mpi_comm, environment):
    """Return the Measured that every rank gets, or None. Collective; rank 0 alone reads.

    mpi_comm: an mpi4py communicator. Raises UsageError, on all ranks, for a table that is unfit.
    """
    table = error = None
    if mpi_comm.Get_rank() == 0:
        from mpi4py import MPI

        try:
            path = find(environment, MPI.get_vendor()[0])
            table = _with_job_transports(read(path) if path else None, environment)
        except UsageError as wrong:
            error = str(wrong)
    table, error = mpi_comm.bcast((table, error))
    if error:
        raise UsageError(error)
    return table


def _with_job_transports(table, environment):
    if environment.table or not environment.run_dir:
        return table
    filesystem.revalidate(path := Path(environment.run_dir, OF_PREFLIGHT))
    if not os.path.isfile(path):
        return table
    job = read(path)
    return replace(table or job, aware=job.aware, mapped=job.mapped, gates=job.gates,
                   aware_with=job.aware_with, nccl_failure=job.nccl_failure)


def mpi_setup():
    """Return what decides whether MPI takes device pointers here, as `aware_with` holds it."""
    from mpi4py import MPI

    version = MPI.Get_library_version().strip("\0\n ").partition("\n")[0]
    return {"library": " ".join(version.split()), "path": mpi_library.loaded_path(),
            **config.gpu_variables()}
