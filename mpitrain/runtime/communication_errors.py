"""Tells errors of communication from faults of the program, for the verdict and for restarts.

Most communication errors are the echo of something else: a rank that was killed, or that raised.
Those that say so are errors of a *lost peer*, and `cause` looks for the rank that they point to.
"""

import re

from mpitrain.runtime.records import Failure

_OUR_KINDS = ("Timeout", "PeerFailed", "Broken")
# gloo raises a plain RuntimeError that names its source file. Its failed assertions start with
# "enforce fail", and mean a message of the wrong size or an unknown network interface
# (gloo, common/logging.cc, EnforceNotMet).
_COMMUNICATION = re.compile(
    r"^(?:(?:torch\.distributed\.)?Dist(?:Backend|Network|Store)Error|mpi4py\.MPI\.Exception"
    r"|RuntimeError: (?!\[enforce fail).*gloo/transport)",
    re.MULTILINE,
)
# torch raises DistBackendError for every result of NCCL, and adds the result's name
# (torch, c10d/NCCLUtils.cpp, getNcclErrorDetailStr). NCCL's own lack of GPU memory is a CUDA error.
_PROGRAM_FAULT = re.compile(
    r"nccl(?:InvalidUsage|InvalidArgument|UnhandledCudaError)|OutOfMemoryError: "
    r"|\AException: (?:MPI_ERR_\w+: )?(?i:invalid|message truncated)"  # a wrong call of mpi4py
)
_LOST_PEER = re.compile(
    r"gloo/transport.*(?:by peer|Broken pipe)"  # gloo, transport/tcp/pair.cc
    r"|ncclRemoteError|remote process exited"  # NCCL's manual, ncclResult_t
    r"|Did the remote server shutdown or crash"  # torch, c10d/Utils.hpp, recvBytes
    r"|DistNetworkError: .*(?:by peer|Broken pipe)"
)
# Of NCCL's errors, which `comm.nccl` passes on as PeerFailed too, just one means a lost peer.
_LOST_MPI_PEER = re.compile(r"^(?:[\w.]+\.)?PeerFailed: (?!.*NCCL)", re.MULTILINE)


def is_communication_error(failure: Failure) -> bool:
    """Return whether a peer or the network has failed, so that another start may succeed."""
    text = _text(failure)
    if _PROGRAM_FAULT.search(text):
        return False
    return failure.kind in _OUR_KINDS or bool(_COMMUNICATION.search(text)) or is_lost_peer(failure)


def is_lost_peer(failure: Failure) -> bool:
    """Return whether the rank has failed because another one had closed its connections."""
    text = _text(failure)
    if _PROGRAM_FAULT.search(text):
        return False
    return names_lost_peer(text) or bool(_LOST_MPI_PEER.search(text))


def names_lost_peer(text: str) -> bool:
    """Return whether `text`, such as a line of a rank's output, is torch's error for a lost peer.

    NCCL's watchdog thread logs that error and rethrows it, so SIGABRT ends the rank without a
    Python exception (torch, c10d/ProcessGroupNCCL.cpp, Watchdog::run).
    """
    return bool(_LOST_PEER.search(text))


def _text(failure: Failure) -> str:
    """Return the exception and those that led to it. On a full disk there is no traceback."""
    return f"{failure.kind}: {failure.message}\n{failure.trace}"
