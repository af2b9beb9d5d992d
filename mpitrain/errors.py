"""Every exception mpitrain raises on purpose.

    Error
    |-- UsageError (ValueError)            the caller's mistake, found before any rank communicates
    |   `-- NotInThisVersion               a name that is reserved for a later version
    |-- Disagreement                       the ranks passed different things
    |-- Timeout (TimeoutError)             a deadline passed; says who was awaited
    |-- PeerFailed                         a peer died or its link broke
    |-- Broken                             a later call on a Communicator that has already failed
    `-- CheckpointError
        |-- Damaged                        a file that does not verify
        |-- Unreadable                     a limit, a permission or an I/O error prevents reading
        |-- Mismatch                       a sound file of another model, dataset or format
        `-- SaveFailed                     a save that did not complete; the older checkpoints stand

A program that wants to survive its own mistakes catches UsageError; everything else means that the
ranks no longer agree, and ends the run:

    try:
        comm.all_reduce(x)
    except mpitrain.errors.Error as error:
        ...
"""

__all__ = ["Error", "UsageError", "NotInThisVersion", "Disagreement", "Timeout", "PeerFailed",
           "Broken", "CheckpointError", "Damaged", "Unreadable", "Mismatch", "SaveFailed"]


class Error(Exception):
    """The root: catch it to catch everything mpitrain raises on purpose."""


class UsageError(Error, ValueError):
    """An argument is wrong; the message names its value and the remedy."""


class NotInThisVersion(UsageError):
    """The name is reserved: a later version will have it, this one has not."""


class Disagreement(Error):
    """Ranks called different things, or hold different values where they must be equal."""


class Timeout(Error, TimeoutError):
    """A wait reached its deadline; the Communicator is broken from here on."""


class PeerFailed(Error):
    """The MPI library reported a failed peer or link; the Communicator is broken from here on."""


class Broken(Error):
    """The Communicator failed earlier; the message repeats the first cause."""


class CheckpointError(Error):
    """The root of what checkpoints raise."""


class Damaged(CheckpointError):
    """A checkpoint file does not verify; the message names the file and the first wrong part."""


class Unreadable(CheckpointError):
    """The environment prevents reading a checkpoint. It may be sound, so no older one is loaded."""


class Mismatch(CheckpointError):
    """A sound checkpoint does not belong to this model, dataset or version of the format."""


class SaveFailed(CheckpointError):
    """A save did not complete on every rank; nothing older was touched."""
