"""`mpirun -n N mpitrain doctor --mpi`: what is wrong between these ranks, and what to do about it.

    facts    what each rank finds; collective
    links    of those, the network's: what its ports promise, what a message gets
    shared_writes   of those, whether writes from several nodes survive
    checks   what that means; pure
    transports   launches the trial of each GPU transport, and recommends one
    training     launches `training_trial`, which checks each of `training_loops`
    nested_launch   starts the ranks of both kinds of trial
    finding  what a check returns

    installation   facts of one process, for `main` as well

What one process can find out by itself: see `main`.
"""
