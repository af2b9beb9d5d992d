"""The names of Horovod's PyTorch API that mpitrain lacks, each with what to do instead."""

from typing import NoReturn

_TRACE = "remove the call, and record a trace with MPITRAIN_TRACE (docs/tracing.md)"
_LAUNCH = "call the function, and start the program with `mpitrain launch -n RANKS`"
_STATE = (
    "use hvd.elastic.TorchState, which takes plain values and any object with state_dict() and "
    "load_state_dict()"
)
REMEDIES = {
    "start_timeline": _TRACE,
    "stop_timeline": _TRACE,
    "run": _LAUNCH,
    "runner": _LAUNCH,
    "check_extension": "remove the call: there is no extension to check",
    "ReduceOp": "use hvd.Average, hvd.Sum, hvd.Min, hvd.Max, hvd.Product or hvd.Adasum",
    "HostsUpdatedInterrupt": "remove its handler: the ranks change only at a restart",
    **dict.fromkeys(["State", "ObjectState", "state", "StateHandler"], _STATE),
    **dict.fromkeys(["get_handler_registry", "set_handler_registry"], _STATE),
}


def refuse(module: str, name: str) -> NoReturn:
    """Raise the AttributeError of a module's `__getattr__`."""
    remedy = REMEDIES.get(name, "docs/horovod.md lists the differences from Horovod 0.28")
    raise AttributeError(f"module {module!r} has no attribute {name!r}: {remedy}")
