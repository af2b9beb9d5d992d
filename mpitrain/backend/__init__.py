"""A torch.distributed backend that runs existing programs over MPI.

    dist.init_process_group()            # under `mpitrain launch`, mpirun or srun
    dist.init_process_group("mpitrain")  # or "mpi"

torch calls `register` at the end of `import torch`, through the entry point "torch.backends".
That also wraps the env:// rendezvous. As with any registered backend, torch then names a "cpu:gloo"
group "undefined". MPITRAIN_BACKEND=0 leaves torch unchanged.

Which backend a program gets. If it names none, it gets this one under an MPI launcher, on a
machine without a GPU. It keeps torch's default in two cases:

- It runs under mpirun or srun, and has its own rendezvous. That is a store, a tcp:// or file://
  address, or all of MASTER_ADDR, MASTER_PORT, rank and size. If srun sets no PMI_RANK, MASTER_ADDR
  alone counts as one.
- It asks for a rank or size that differs from MPI's.

A rank or size that differs from MPI's is an error with "mpitrain" and "mpi", and with a store or an
address under `mpitrain launch`. "mpi" accepts the common placeholder `world_size=0`.

The store's address. The ranks use rank 0's MASTER_ADDR if every node reaches rank 0 there, allowing
2 s for each lookup or connection. Otherwise they use its host name, with a warning. The values
"localhost" and "127.0.0.1" cause no warning.

Timeouts. `group.set_timeout` overrides MPITRAIN_TIMEOUT. From torch 2.14 on, so do
`dist.set_timeout` and torchtitan's `_set_pg_timeout`. With an older torch, the latter only warns.
"""

import logging


def register() -> None:
    """Register the backend, unless MPITRAIN_BACKEND=0. Loads no MPI and never raises."""
    try:
        from mpitrain import config
        from mpitrain.backend import registration
        from mpitrain.runtime import first_import

        if config.backend_wanted():
            registration.register_backend()
        first_import.await_program()
    except Exception as error:  # it would fail `import torch`, as would a warning under -W error
        logging.getLogger(__name__).warning(
            "mpitrain: could not register the torch.distributed backend "
            f"({type(error).__name__}: {error}); set MPITRAIN_BACKEND=0 if you do not need it"
        )
