"""Checkpoints: everything needed to continue, on another number of ranks too, in one HDF5 file.

Read `format.layout` first: the format in prose. `checkpoints` is what a user holds, and lists the
phases of a save and a load. Importing this package costs nothing: h5py is loaded where a file is
made or listed.
"""

__all__ = ["Checkpoints"]


def __getattr__(name):
    if name != "Checkpoints":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from mpitrain.checkpoint.checkpoints import Checkpoints

    return Checkpoints
