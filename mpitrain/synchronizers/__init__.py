"""Synchronizers: how tightly replicas are held together. One file and one row each.

A word takes the defaults, an object has options: synchronizer="local_sgd", LocalSGD(every=16). What
carries gradients and parameters between ranks: see `bsp` and `compressed`; when: see `rounds`.
"""

from mpitrain.config import check_choice
from mpitrain.errors import UsageError
from mpitrain.synchronizers.asp import ASP
from mpitrain.synchronizers.backup import Backup
from mpitrain.synchronizers.bsp import BSP
from mpitrain.synchronizers.cocod import CoCoD
from mpitrain.synchronizers.diloco import DiLoCo
from mpitrain.synchronizers.easgd import EASGD
from mpitrain.synchronizers.gossip import Gossip
from mpitrain.synchronizers.lasg import LASG
from mpitrain.synchronizers.local_sgd import LocalSGD
from mpitrain.synchronizers.majority_vote import MajorityVote
from mpitrain.synchronizers.one_bit_adam import OneBitAdam
from mpitrain.synchronizers.one_bit_diloco import OneBitDiLoCo
from mpitrain.synchronizers.protocol import traits_of
from mpitrain.synchronizers.sparse_loco import SparseLoCo
from mpitrain.synchronizers.ssp import SSP
from mpitrain.synchronizers.stale import Stale

# "server": each rank adds up a part of the gradients and hands it out, as all-reduces do for bsp
TABLE = {"bsp": None, "server": None, "local_sgd": LocalSGD, "diloco": DiLoCo, "cocod": CoCoD,
         "easgd": EASGD, "gossip": Gossip, "stale": Stale, "ssp": SSP, "backup": Backup, "asp": ASP,
         "lasg": LASG, "sparse_loco": SparseLoCo, "one_bit_diloco": OneBitDiLoCo,
         "majority_vote": MajorityVote, "one_bit_adam": OneBitAdam}

__all__ = ["ASP", "BSP", "EASGD", "LASG", "SSP", "TABLE", "Backup", "CoCoD", "DiLoCo", "Gossip",
           "LocalSGD", "MajorityVote", "OneBitAdam", "OneBitDiLoCo", "SparseLoCo", "Stale", "made",
           "traits_of"]


def made(option):
    """Return the Synchronizer that the program asks for by a word or an object; None for bsp."""
    if isinstance(option, str):
        kind = TABLE[check_choice("synchronizer", option, tuple(TABLE))]
        return kind and kind()
    if isinstance(option, type) or not hasattr(option, "rounds"):
        raise UsageError(f"synchronizer={option!r}: give one of {', '.join(TABLE)}, or an object "
                         "with options, such as mpitrain.LocalSGD(every=16)")
    return option
