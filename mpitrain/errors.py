"""The exceptions and warnings of mpitrain.

    Error
    |-- UsageError (ValueError)
    |   `-- NotInThisVersion
    |-- Disagreement
    |-- Timeout (TimeoutError)
    |-- PeerFailed
    |-- Broken
    `-- CheckpointError
        |-- Damaged
        |-- Unreadable
        |-- Mismatch
        |-- Diverged
        `-- SaveFailed

A program can continue after a `UsageError`. Any other error should end the run.

    MPITrainWarning
    |-- MPITrainUserWarning (UserWarning)
    |   `-- ResultWarning
    |-- MPITrainDeprecationWarning (DeprecationWarning)
    `-- MPITrainRuntimeWarning (RuntimeWarning)
"""

__all__ = ["Error", "UsageError", "NotInThisVersion", "Disagreement", "Timeout", "PeerFailed",
           "Broken", "CheckpointError", "Damaged", "Unreadable", "Mismatch", "SaveFailed",
           "Diverged", "MPITrainWarning", "ResultWarning"]


class Error(Exception):
    """The base class of all mpitrain exceptions."""


class UsageError(Error, ValueError):
    """An argument or call is invalid. Most are raised before any communication."""


class NotInThisVersion(UsageError):
    """The feature does not work with this version of mpitrain, torch or a framework."""


class Disagreement(Error):
    """The ranks made different calls, or hold different values that must be equal."""


class Timeout(Error, TimeoutError):
    """A wait for other ranks timed out. The Communicator is no longer usable."""


class PeerFailed(Error):
    """MPI reported a failed rank or link. The Communicator is no longer usable."""


class Broken(Error):
    """The Communicator failed earlier. The message repeats the original cause."""


class CheckpointError(Error):
    """The base class of checkpoint errors."""


class Damaged(CheckpointError):
    """A checkpoint failed verification. The message names the file and the first bad part."""


class Unreadable(CheckpointError):
    """A limit, permission or I/O error prevents reading. No older checkpoint is loaded instead."""


class Mismatch(CheckpointError):
    """A valid checkpoint belongs to another model, dataset or format version."""


class Diverged(CheckpointError):
    """A trained parameter or its optimizer state holds NaN. Older checkpoints are intact."""


class SaveFailed(CheckpointError):
    """A save did not complete on every rank. Older checkpoints are intact."""


class MPITrainWarning(Warning):
    """The base class of all mpitrain warnings. Ignoring it also hides those of the logger."""


class MPITrainUserWarning(MPITrainWarning, UserWarning):
    """The usual category."""


class ResultWarning(MPITrainUserWarning):
    """A result may be harmed, but stopping the program would lose more."""


class MPITrainDeprecationWarning(MPITrainWarning, DeprecationWarning):
    """The program relies on a deprecated fallback."""


class MPITrainRuntimeWarning(MPITrainWarning, RuntimeWarning):
    """The program does something that is unsafe on this machine."""
