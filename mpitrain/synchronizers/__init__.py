"""Synchronizers: how tightly replicas are held together. One file and one row each.

A word takes the defaults, an object has options: synchronizer="local_sgd", LocalSGD(every=16).

The methods that users name lie beside this file. They must stay: torch.load(weights_only=True)
knows a class by its module. `protocol` and `rounds` are their interface to the optimizer.
The machinery is in folders:

    local_steps/     the machinery of rounds; begin at `local_base`
    divided/         divides their state among the ranks of a node
    lean/            what LeanDiLoCo adds to them
    inner/           keeps the wrapped optimizer, schedulers and GradScaler right meanwhile
    asynchronous/    the machinery of ASP, Backup, Stale, SSP and LASG
    decentralized/   the graphs and exchanges of Gossip
"""

from mpitrain.config import check_choice
from mpitrain.errors import UsageError
from mpitrain.synchronizers.asp import ASP
from mpitrain.synchronizers.backup import Backup
from mpitrain.synchronizers.cocod import CoCoD
from mpitrain.synchronizers.diloco import DiLoCo
from mpitrain.synchronizers.easgd import EASGD
from mpitrain.synchronizers.gossip import Gossip
from mpitrain.synchronizers.lasg import LASG
from mpitrain.synchronizers.lean_diloco import LeanDiLoCo
from mpitrain.synchronizers.local_sgd import LocalSGD
from mpitrain.synchronizers.local_steps.events import Event
from mpitrain.synchronizers.local_steps.local_base import LocalMethod, LocalRounds
from mpitrain.synchronizers.majority_vote import MajorityVote
from mpitrain.synchronizers.one_bit_adam import OneBitAdam
from mpitrain.synchronizers.one_bit_diloco import OneBitDiLoCo
from mpitrain.synchronizers.parameter_state import ParameterState
from mpitrain.synchronizers.protocol import traits_of
from mpitrain.synchronizers.sparse_loco import SparseLoCo
from mpitrain.synchronizers.ssp import SSP
from mpitrain.synchronizers.stale import Stale

TABLE = {"bsp": None, "local_sgd": LocalSGD, "diloco": DiLoCo, "cocod": CoCoD,
         "easgd": EASGD, "gossip": Gossip, "stale": Stale, "ssp": SSP, "backup": Backup, "asp": ASP,
         "lasg": LASG, "sparse_loco": SparseLoCo, "one_bit_diloco": OneBitDiLoCo,
         "majority_vote": MajorityVote, "one_bit_adam": OneBitAdam, "lean_diloco": LeanDiLoCo}

__all__ = ["ASP", "EASGD", "LASG", "SSP", "TABLE", "Backup", "CoCoD", "DiLoCo", "Gossip",
           "LeanDiLoCo", "LocalSGD", "MajorityVote", "OneBitAdam", "OneBitDiLoCo", "SparseLoCo",
           "Stale", "made", "traits_of",
           # for a synchronizer of your own
           "Event", "LocalMethod", "LocalRounds", "ParameterState"]


def made(option):
    """Return the Synchronizer that the program asks for by a word or an object; None for bsp."""
    if isinstance(option, str):
        kind = TABLE[check_choice("synchronizer", option, tuple(TABLE))]
        return kind and kind()
    if isinstance(option, type) or not hasattr(option, "rounds"):
        raise UsageError(f"synchronizer={option!r}: give one of {', '.join(TABLE)}, or an object "
                         "with options, such as mpitrain.LocalSGD(every=16)")
    return option
