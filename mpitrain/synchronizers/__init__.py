"""Synchronizers: how tightly replicas are held together. One file and one row each.

A word takes the defaults, an object has options: synchronizer="local_sgd", LocalSGD(every=16).

    methods/         the synchronizers that users name
    protocol, rounds their interface to the optimizer; compat adapts those of earlier releases
    local_steps/     the machinery of rounds; begin at `averaging`
    inner/           keeps the wrapped optimizer, schedulers and GradScaler right meanwhile
    transports/      averages buckets, dense or compressed
    asynchronous/    the machinery of ASP, Backup, Stale, SSP and LASG
    decentralized/   the graphs and exchanges of Gossip
"""

from functools import partial

from mpitrain import _compat
from mpitrain.config import check_choice
from mpitrain.errors import UsageError
from mpitrain.synchronizers.methods.asp import ASP
from mpitrain.synchronizers.methods.backup import Backup
from mpitrain.synchronizers.methods.cocod import CoCoD
from mpitrain.synchronizers.methods.diloco import DiLoCo
from mpitrain.synchronizers.methods.easgd import EASGD
from mpitrain.synchronizers.methods.gossip import Gossip
from mpitrain.synchronizers.methods.lasg import LASG
from mpitrain.synchronizers.methods.local_sgd import LocalSGD
from mpitrain.synchronizers.methods.majority_vote import MajorityVote
from mpitrain.synchronizers.methods.one_bit_adam import OneBitAdam
from mpitrain.synchronizers.methods.one_bit_diloco import OneBitDiLoCo
from mpitrain.synchronizers.methods.sparse_loco import SparseLoCo
from mpitrain.synchronizers.methods.ssp import SSP
from mpitrain.synchronizers.methods.stale import Stale
from mpitrain.synchronizers.protocol import traits_of
from mpitrain.synchronizers.transports.bsp import BSP

# "server": each rank adds up a part of the gradients and hands it out, as all-reduces do for bsp
TABLE = {"bsp": None, "server": None, "local_sgd": LocalSGD, "diloco": DiLoCo, "cocod": CoCoD,
         "easgd": EASGD, "gossip": Gossip, "stale": Stale, "ssp": SSP, "backup": Backup, "asp": ASP,
         "lasg": LASG, "sparse_loco": SparseLoCo, "one_bit_diloco": OneBitDiLoCo,
         "majority_vote": MajorityVote, "one_bit_adam": OneBitAdam}

__all__ = ["ASP", "BSP", "EASGD", "LASG", "SSP", "TABLE", "Backup", "CoCoD", "DiLoCo", "Gossip",
           "LocalSGD", "MajorityVote", "OneBitAdam", "OneBitDiLoCo", "SparseLoCo", "Stale", "made",
           "traits_of"]

__getattr__ = partial(_compat.moved_module, __name__)


def made(option):
    """Return the Synchronizer that the program asks for by a word or an object; None for bsp."""
    if isinstance(option, str):
        kind = TABLE[check_choice("synchronizer", option, tuple(TABLE))]
        return kind and kind()
    if isinstance(option, type) or not hasattr(option, "rounds"):
        raise UsageError(f"synchronizer={option!r}: give one of {', '.join(TABLE)}, or an object "
                         "with options, such as mpitrain.LocalSGD(every=16)")
    return option
