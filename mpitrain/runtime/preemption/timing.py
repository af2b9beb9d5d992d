"""Computes how long before its time limit a run stops, and how often it saves."""

import math

BASE_MARGIN = 20.0  # seconds for the launcher, the batch script and the scheduler to end the job
ASSUMED_SAVE = 30.0  # seconds that a save is assumed to take until one has been timed
NODE_DAYS = 200.0  # the assumed mean time between two failures of one node
MIN_INTERVAL = 60.0  # seconds between periodic saves
MAX_INTERVAL = 1800.0  # the user's patience counts too
SAVE_SHARE = 0.05  # of the run's time, at most; it overrides MAX_INTERVAL


def stop_margin(slowest_save: float, step_seconds: float) -> float:
    """Return the seconds before the time limit at which a run stops.

    It allows for two saves, because file systems have bad hours, and for two steps, because a flag
    that is set in one step may be read in the next.
    """
    return BASE_MARGIN + 2 * (slowest_save or ASSUMED_SAVE) + 2 * step_seconds


def optimal_interval(save_seconds: float, between_failures: float) -> float:
    """Return the seconds between the starts of two saves that lose the least time.

    `between_failures` is the mean time between failures in seconds. Source: J. T. Daly, A higher
    order estimate of the optimum checkpoint interval for restart dumps, Future Generation Computer
    Systems 22 (2006), equation 37; its first term is Young's.
    """
    if save_seconds >= 2 * between_failures:
        return between_failures + save_seconds
    ratio = save_seconds / (2 * between_failures)
    return math.sqrt(2 * save_seconds * between_failures) * (1 + math.sqrt(ratio) / 3 + ratio / 9)


def save_interval(save_seconds: float, nodes: int) -> float:
    """Return the default seconds between two saves of a run on `nodes` nodes."""
    optimum = optimal_interval(save_seconds, NODE_DAYS * 86400 / nodes)
    return max(MIN_INTERVAL, save_seconds / SAVE_SHARE, min(optimum, MAX_INTERVAL))
