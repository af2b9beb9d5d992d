"""Time messages there and back between two ranks; with mpi4py alone."""

import time

MESSAGE = 4 << 20        # bytes: long enough that the link is what limits
TRIES = 4


def exchange(mpi, peer, first, seconds):
    """Return the bytes per second of messages there and back, at most about so many seconds.

    Both ends call it, one of them with `first`. The best of several tries: what disturbs a try
    makes it slower, never faster.
    """
    data = bytearray(MESSAGE)
    best, end = float("inf"), time.perf_counter() + seconds
    for _ in range(TRIES):
        begun = time.perf_counter()
        for sends in (first, not first):
            if sends:
                mpi.Send(data, peer)
            else:
                mpi.Recv(data, peer)
        best = min(best, time.perf_counter() - begun)
        late = time.perf_counter() > end
        if mpi.sendrecv(late, peer, source=peer) or late:  # both ends leave after the same try
            break
    # Only the first end has seen both messages arrive: a send returns once a buffer holds the data.
    theirs = mpi.sendrecv(best, peer, source=peer)
    return 2 * MESSAGE / (best if first else theirs)
