"""Horovod's exception for a failed collective."""

import contextlib
from collections.abc import Iterator

from torch.distributed import DistBackendError

from mpitrain.backend.work import as_torch
from mpitrain.errors import Error, UsageError

HorovodInternalError = DistBackendError  # a RuntimeError, which the process groups raise already


@contextlib.contextmanager
def translate_errors() -> Iterator[None]:
    """Raise a failure as an error that is both of its own class and a HorovodInternalError."""
    try:
        yield
    except (UsageError, HorovodInternalError):
        raise
    except Error as error:
        raise as_torch(error) from error
