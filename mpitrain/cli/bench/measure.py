"""All of one size in one interleaved run: A B C, C A B, ... so that what drifts, drifts for all.

The order is shuffled in each round, because a contender's time depends on which ran before it.
Each sample is the mean of as many calls as last half a millisecond, or ten between nodes, after one
call more and a barrier; the slowest rank counts. Every contender is checked before its first sample
and after its last.
"""

import random

import numpy

from mpitrain.errors import Error

SAMPLE = 0.0005  # seconds
NETWORK_SAMPLE = 0.01  # ranks on several nodes leave a barrier up to a short call's time apart
MOST = 1000      # calls a sample


class Wrong(Error):
    """A contender left a wrong result; says which, on which rank, and the first wrong element."""


def interleaved(comm, contenders, pairs, gauges=()):
    """Return {name: the seconds of each of `pairs` samples}, gauges included. Collective.

    Raises Wrong, on every rank, if a result is not what it must be.
    """
    runners = [*contenders, *gauges]
    for contender in contenders:
        check(comm, contender)
    calls = [_calls(comm, runner) for runner in runners]
    samples = numpy.zeros((len(runners), pairs))
    for pair in range(pairs):
        order = random.Random(pair).sample(range(len(contenders)), len(contenders))
        for place in (*order, *range(len(contenders), len(runners))):
            samples[place, pair] = runners[place].seconds(calls[place])
    comm.all_reduce(samples, "max")
    for contender in contenders:
        check(comm, contender)
    return {runner.name: list(samples[place]) for place, runner in enumerate(runners)}


def check(comm, contender):
    """Raise Wrong on every rank if `contender` leaves a wrong result on any. Collective."""
    for rank, (count, first) in enumerate(comm.all_gather_object(contender.wrong())):
        if count:
            task = contender.task
            raise Wrong(f"{task.collective} {contender.name}, {task.nbytes} bytes of {task.dtype}: "
                        f"{count} of rank {rank}'s elements are wrong, the first at {first}")


def _calls(comm, runner):
    """Return how many calls make one sample: the same number on every rank."""
    first = comm.all_reduce(numpy.array([runner.seconds(1)]), "min")[0]
    if getattr(runner, "alone", False) or first > 5 * NETWORK_SAMPLE:
        return 1
    tries = numpy.array([runner.seconds(2) for _ in range(3)])
    comm.all_reduce(tries, "max")
    sample = SAMPLE if comm.node_count == 1 else NETWORK_SAMPLE
    return max(1, min(MOST, int(sample / max(tries.min(), 1e-9))))
