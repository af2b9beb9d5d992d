"""A backend for torch.distributed: programs written for it run over MPI as they are.

    dist.init_process_group()                  # started by `mpitrain launch`, mpirun or srun
    dist.init_process_group("mpitrain")        # or "mpi"

torch calls `register` at the end of `import torch`, by the entry point "torch.backends". What
travels is carried by the lanes of a Communicator, as everything else of mpitrain.
"""

from __future__ import annotations

import logging


def register() -> None:
    """Make the backend known to torch, unless MPITRAIN_BACKEND=0. Loads no MPI, never raises."""
    try:
        from mpitrain import config
        from mpitrain.backend import registration

        if config.backend_wanted():
            registration.open_all()
    except Exception as error:  # it would fail `import torch`, as would a warning under -W error
        logging.getLogger(__name__).warning(
            "mpitrain: could not register the torch.distributed backend (%s: %s); set "
            "MPITRAIN_BACKEND=0 if you do not need it",
            type(error).__name__,
            error,
        )
