"""The private parts of torch.distributed that registering the backend needs.

Every `import torch` imports this module, so it looks up no name of torch before it is called.
The other private names are in `mpitrain.utils.torch_compat`.
"""

import functools
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

MODULE = "torch.distributed.distributed_c10d"


def arguments_of(function: str, module: str = MODULE) -> dict[str, Any]:
    """Return the arguments of the running call of torch's `function`, or {}.

    torch does not pass all of them on to a backend. Frames of other modules are not read.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_name == function and frame.f_globals.get("__name__") == module:
            return dict(frame.f_locals)
        frame = frame.f_back
    return {}


def wrap_rendezvous(scheme: str, function: Callable[..., Any]) -> None:
    """Make function(torch's handler, url, ...) the handler of `scheme`://."""
    handlers = sys.modules["torch.distributed.rendezvous"]._rendezvous_handlers
    handlers[scheme] = functools.partial(function, handlers[scheme])


def wrap_function(name: str, function: Callable[..., Any]) -> None:
    """Make torch.distributed's `name` call function(the original, ...)."""
    package = sys.modules["torch.distributed"]
    if (original := getattr(package, name, None)) is None:
        return
    wrapper = functools.wraps(original)(functools.partial(function, original))
    for module in (package, sys.modules[MODULE]):
        setattr(module, name, wrapper)


def offer_mpi(group: type) -> None:
    """Let group.create(ranks) make the groups named "mpi", in a torch built without MPI."""
    vars(sys.modules[MODULE]).update(_MPI_AVAILABLE=True, ProcessGroupMPI=group)
