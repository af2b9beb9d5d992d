"""What the clock of a step predicts for this machine: layer times and prices measured in the run.

So are what our own code costs beside the communication (`own`), and by how much that slows
computing down where ranks fill all cores (`slowed`). The clock itself is in `describe.clock`.
"""

import time

import numpy
import torch

from mpitrain.cli.bench.overhead import Nothing
from mpitrain.cli.common.statistics import median
from mpitrain.cli.perfmodel import clock
from mpitrain.cli.perfmodel.profiles import Layer, Profile
from mpitrain.gradients.bucket_assignment.prices import longest, measured
from mpitrain.transports.bsp import BSP

TIMES = 5          # that each is timed
BESIDE = 4 << 20   # bytes of an all-reduce beside computation
MOST = 200         # of them at once


def profile(way, name):
    """Return the Profile of a way that exchanges nothing, from its own steps. Local.

    Backward of each parameter: from the gradient before its own to its own. Forward is known as a
    whole only, and is shared out like backward.
    """
    params = list(way.model.parameters())
    ready = [[] for _ in params]
    handles = [param.register_post_accumulate_grad_hook(
        lambda _, place=place: ready[place].append(time.perf_counter()))
        for place, param in enumerate(params)]
    phases = []
    for _ in range(TIMES):
        phases.append(way.phases())
    for handle in handles:
        handle.remove()
    forward = median([middle - begin for begin, middle, _ in phases])
    backward = median([end - middle for _, middle, end in phases])
    moment = [median([t - middle for t, (_, middle, _) in zip(times, phases, strict=True)])
              for times in ready]
    order = sorted(range(len(params)), key=lambda place: moment[place])
    layers, last = [], 0.0
    for place in order:
        spent, last = max(0.0, moment[place] - last), max(last, moment[place])
        layers.append(Layer(str(place), params[place].nbytes, forward * spent / moment[order[-1]],
                            spent))
    head = Layer("after the last gradient", 0, 0.0, max(0.0, backward - last))
    return Profile(name, "measured", (head, *reversed(layers)))


def prices(comm, model):
    """Return price(collective, nbytes) -> seconds, measured now, in a straight line between.

    In a lane like that of the buckets, up to all gradients of `model`. Collective.
    """
    lane = comm.lane("prices")
    bsp = BSP(lane)
    most = longest(sum(param.nbytes for param in model.parameters()), comm.node_count)
    starts = {"all_reduce": bsp.start, "reduce_scatter": bsp.scatter, "all_gather": bsp.gather}
    curves = {name: measured(start, lambda values: comm.all_reduce(values, "max"), most,
                             times=TIMES) for name, start in starts.items()}
    return lambda collective, nbytes: curves[collective](nbytes)


def slowed(comm, way, price):
    """Return by how many seconds a second of communication lengthens computing. Collective.

    Measured: steps of a way that exchanges nothing, with all-reduces under way beside them for
    half of its time, and without. Near 0 where cores are free, about 1 where ranks fill them.
    """
    lane = comm.lane("slowed")
    flat = torch.zeros(BESIDE // 4)
    each = price("all_reduce", BESIDE)
    way.step()
    alone, beside = [], []
    for _ in range(TIMES):
        comm.barrier()
        begun = time.perf_counter()
        way.step()
        alone.append(time.perf_counter() - begun)
        number = min(MOST, max(1, int(median(alone) / each / 2)))
        number = int(comm.all_reduce(torch.tensor([number]), "min"))
        begun = time.perf_counter()
        works = [lane.all_reduce(flat, what="beside") for _ in range(number)]
        way.step()
        taken = time.perf_counter() - begun
        done = sum(work.ended for work in works)
        for work in works:
            work.wait()
        if done:
            beside.append((taken - alone[-1]) / (done * each))
    found = torch.tensor([median(beside) if beside else 0.0], dtype=torch.float64)
    return min(2.0, max(0.0, float(comm.all_reduce(found, "mean"))))


def own(comm, way, free):
    """Return the seconds that hooks, arena, engine and update add to a step of ours. Collective.

    Measured: steps of `way` whose collectives do nothing from here on, so that each rank goes on
    with its own gradients, beside steps of `free`, which exchanges nothing.
    """
    gradients = way.optimizer.gradients
    gradients.transport = Nothing(gradients.lane)
    taken = torch.zeros(TIMES + 2, 2, dtype=torch.float64)
    for turn in range(len(taken)):
        for place, one in enumerate((way, free)):
            comm.barrier()
            begun = time.perf_counter()
            one.step()
            one.settle()
            taken[turn, place] = time.perf_counter() - begun
    comm.all_reduce(taken, "max")
    return max(0.0, median([a - b for a, b in taken[2:].tolist()]))


def predicted(way, model, price, rest, slowed):
    """Return the seconds of a step that the clock gives our `way`, with its own buckets.

    model: the Profile. rest: seconds of a step that are neither forward nor backward, `own` among
    them. slowed: as `slowed` returns it.
    """
    arena, schedule = way.optimizer.gradients.arena, way.optimizer.layout["schedule"]
    ends = tuple(int(end) for end in numpy.cumsum([
        len(bucket.slots) for bucket in arena.buckets if bucket.slots]))
    return clock.step(model, schedule, price, ends, slowed).seconds + rest


def ideal(way, model, price, rest, alone):
    """Return the seconds of a step whose communication hides perfectly, as papers have it.

    alone: seconds of all gradients at once, {"t_ar", "t_rs", "t_ag"}. What nothing can hide, the
    last bucket, is added where gradients are all-reduced.
    Source: Zhang et al., DeAR (ICDCS 2023), section 3.
    """
    schedule = way.optimizer.layout["schedule"]
    if schedule == "dear":
        return (max(model.forward, alone["t_ag"]) + max(model.backward, alone["t_rs"]) + rest)
    if schedule == "at_end":
        return model.forward + model.backward + alone["t_ar"] + rest
    last = way.optimizer.gradients.arena.buckets[-1].span.nbytes
    return (model.forward + max(model.backward, alone["t_ar"]) + price("all_reduce", last) + rest)
