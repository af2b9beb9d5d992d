"""Print after how many bytes messages between nodes are cut, as `init` has found out."""

import mpitrain
from mpitrain.executors.engine import links


def main():
    links._waited = lambda: 0.0  # other work on the machine is no excuse
    comm = mpitrain.init(timeout=100)
    pieces = comm.all_gather_object(comm.engine.piece)
    if comm.rank == 0:
        print(*set(pieces))
    mpitrain.shutdown()


main()
