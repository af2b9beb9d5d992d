"""A torch.distributed backend that runs existing programs over MPI.

    dist.init_process_group()            # under `mpitrain launch`, mpirun or srun
    dist.init_process_group("mpitrain")  # or "mpi"

torch calls `register` at the end of `import torch`, through the entry point "torch.backends".
"""

import logging


def register() -> None:
    """Register the backend, unless MPITRAIN_BACKEND=0. Loads no MPI and never raises."""
    try:
        from mpitrain import config
        from mpitrain.backend import registration

        if config.backend_wanted():
            registration.register_backend()
    except Exception as error:  # it would fail `import torch`, as would a warning under -W error
        logging.getLogger(__name__).warning(
            "mpitrain: could not register the torch.distributed backend "
            f"({type(error).__name__}: {error}); set MPITRAIN_BACKEND=0 if you do not need it"
        )
