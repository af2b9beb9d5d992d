"""Checkpoints: everything needed to continue, on another number of ranks too, in one HDF5 file.

Read `format.layout` first: the format in prose. `checkpoints` is what a user holds; `save` and
`load` do the work; `cli.inspect` is behind `mpitrain ckpt`. Importing this package costs nothing:
h5py is loaded where a file is made or listed.
"""

from mpitrain import _compat

__all__ = ["Checkpoints"]


def __getattr__(name):
    if name != "Checkpoints":
        return _compat.moved_module(__name__, name)
    from mpitrain.checkpoint.checkpoints import Checkpoints

    return Checkpoints
