"""Steps as `mpitrain advise` predicts them, beside what they take.

    predicted.py --model resnet50 --methods 'wait_free,int8,local_sgd(every=4)' --rounds 3 --steps 8

The model is replayed: its layers sleep for a profile's times, and the processor is free to compress
meanwhile. A prediction knows no step in which anything travels. It has what a step computes, how
fast a core packs (`--encode here`), and what short and long all-reduces take, in time and of the
cores: all measured before and after each method, for a shared machine changes within a minute.

Let --steps be a multiple of the steps of each method's rounds. --first lets the ranks go before
other work on the machine; root only. With --keep FILE another version of the predictions can be
tried on the same measurement:

    predicted.py --again FILE
"""

import argparse
import gc
import json
import os
import statistics
import time
from dataclasses import replace
from pathlib import Path

import numpy
import torch

import mpitrain as mt
from mpitrain.cli.advise import calibration
from mpitrain.cli.advise.calibration import BUCKET_BYTES
from mpitrain.cli.bench import models, ways
from mpitrain.cli.common import method_spec
from mpitrain.cli.perfmodel import constants, network, profiles, step_model
from mpitrain.cli.perfmodel.message_cost import encoders
from mpitrain.collectives.machine import DEFAULT, Link
from mpitrain.gradients import arena

METHODS = (
    "wait_free,int8,top_k,power_sgd(warmup=0),local_sgd(every=4),"
    "diloco(every=4, fragments=2, delay=1),gossip"
)
SHORT = 8  # bytes of the all-reduces that tell alpha
STREAM = 8  # all-reduces in a row, as buckets travel
SECONDS = 1  # at least: idle cores are counted in hundredths of one
TIMES = 3


def main():
    """Measure, and print a row for each method."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--model", default="resnet50")
    parser.add_argument("--methods", default=METHODS)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--keep", default="")
    parser.add_argument("--first", action="store_true")
    parser.add_argument("--again", default="")
    given = parser.parse_args()
    if given.again:
        print(table(json.loads(Path(given.again).read_text())))
        return
    if given.first:  # niceness alone counts only among the processes of one session
        Path("/proc/self/autogroup").write_text("-19")
        os.nice(-19)
    comm = mt.init()
    found = measured(comm, given)
    if comm.rank == 0:
        print(table(found))
        if given.keep:
            Path(given.keep).write_text(json.dumps(found))
    mt.shutdown()


def measured(comm, given):
    """Return what there is to predict from, and seconds a step in each round. Collective."""
    profile, lane = profiles.read(given.model), comm.lane("streams")
    found = {
        "model": given.model,
        "size": comm.size,
        "each": comm.local_size,
        "cores": os.cpu_count(),
        "methods": {},
    }
    last = streams(comm, lane) | computed(comm, profile)
    for name in method_spec.split(given.methods):  # in turn: together they fill the memory
        before = last | packs(comm, name, profile)
        taken = trained(comm, profile, name, given.steps, given.rounds)
        gc.collect()
        after = packs(comm, name, profile) | (last := streams(comm, lane) | computed(comm, profile))
        means = comm.all_reduce(
            numpy.array([(before[key] + after[key]) / 2 for key in before]), "mean"
        )
        found["methods"][name] = dict(zip(before, means.tolist(), strict=True)), taken
    return found


def trained(comm, profile, name, count, rounds):
    """Return the seconds a step of each round of `count` steps. Collective.

    A first round is not counted: what is under way when a round begins is as much as at its end.
    """
    way = ways.Way(name, *models.replay(profile, comm.rank), begin={})
    way.optimizer = mt.DistributedOptimizer(
        way.optimizer,
        way.model,
        comm,
        schedule="wait_free",
        bucket_bytes=BUCKET_BYTES,
        **options(name),
    )
    for _ in range(TIMES):
        way.step()
    moments = []
    for _ in range(rounds + 1):
        for _ in range(count):
            way.step()
        moments.append(time.perf_counter())
    way.optimizer.synchronize()
    return comm.all_reduce(numpy.diff(moments) / count, "mean").tolist()


def streams(comm, lane):
    """Return the seconds of a short all-reduce and of a bucket's, and a rank's CPU time in each."""
    short, start = stream(comm, lane, SHORT, SECONDS / 2)
    long, work = stream(comm, lane, BUCKET_BYTES, SECONDS)
    return {"short": short, "start": start, "long": long, "work": work}


def stream(comm, lane, nbytes, seconds):
    """Return the seconds of one all-reduce among many, and those of a core for each rank.

    Of all cores that are not idle: the kernel and the emulated network compute, too.
    """
    rows, moments = torch.zeros(STREAM, nbytes // 4), []
    while not moments or moments[-1][0] - moments[0][0] < seconds:
        for work in [lane.all_reduce(row) for row in rows]:
            work.wait()
        ticks = Path("/proc/stat").read_text().split()[4:6]  # idle, and waiting for a disk
        moments.append(
            comm.broadcast(
                numpy.array([time.perf_counter(), sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")])
            )
        )
    taken, idle = numpy.diff(moments, axis=0).mean(axis=0) / STREAM
    return taken, (os.cpu_count() * taken - idle) / comm.size


def computed(comm, profile):
    """Return the CPU time of the parts of a step in which nothing is sent. Collective.

    Each gradient is copied and freed as it comes, as into an arena: all at once they would take
    fresh memory in every step.
    """
    model, loss = models.replay(profile, comm.rank)
    optimizer, moments = torch.optim.SGD(model.parameters(), lr=1e-3), []
    kept = {param: torch.zeros_like(param) for param in model.parameters()}

    def keep(param):
        kept[param].copy_(param.grad)
        param.grad = None

    hooks = [param.register_post_accumulate_grad_hook(keep) for param in kept]
    for _ in range(1 + TIMES):
        comm.barrier()
        begun = time.thread_time()
        value = loss(model)
        forward = time.thread_time()
        value.backward()
        backward = time.thread_time()
        for param, gradient in kept.items():
            param.grad = gradient
        optimizer.step()
        optimizer.zero_grad()
        moments.append(numpy.diff([begun, forward, backward, time.thread_time()]))
    for hook in hooks:
        hook.remove()
    return dict(
        zip(("forward", "backward", "update"), numpy.median(moments[1:], axis=0), strict=True)
    )


def packs(comm, name, profile):
    """Return the seconds a byte that a core packs, while all ranks do. Collective."""
    comm.barrier()
    if not options(name):
        return {}
    return {
        "pack": 1 / calibration.measure_speeds([name], profile, comm.size).rate(name, comm.size)
    }


def options(name):
    """Return what a method is for a DistributedOptimizer."""
    return {} if name == "wait_free" else method_spec.options(name)


def table(found):
    """Return the rows: predicted, measured, and the network that was found."""
    lines = [
        f"{'ms a step':<40} {'predicted':>9} {'measured':>9} {'off':>6}  least .. most"
        "   Gbit/s     us  ns a byte for TCP"
    ]
    for name, (gauged, taken) in found["methods"].items():
        link, tcp = fitted(found, gauged)
        predicted, median = seconds(found, name, gauged, link, tcp), statistics.median(taken)
        lines.append(
            f"{name:<40} {1e3 * predicted:9.0f} {1e3 * median:9.0f} "
            f"{100 * (predicted / median - 1):+4.0f} % {1e3 * min(taken):6.0f} .. "
            f"{1e3 * max(taken):<6.0f} {8e-9 / link.beta:6.2f} {1e6 * link.alpha:6.0f}"
            f"  {1e9 * tcp['cpu_per_byte']:.2f}"
        )
    return "\n".join(lines)


def placed(found, link, **host):
    """Return the Cluster of a measurement, were their nodes linked so."""
    size, each = found["size"], found["each"]
    return network.make_cluster(
        replace(DEFAULT, inter=link),
        size,
        each,
        network.Host(found["cores"] * each / size, polling_load=constants.POLLING_LOAD, **host),
    )


def fitted(found, gauged):
    """Return the Link, and what TCP costs a Host, with which all-reduces take what they took."""

    def message(nbytes, alpha, beta=0.0, **tcp):
        return placed(found, Link(alpha, beta), **tcp).collective("all_reduce", nbytes)

    alpha = solved(lambda alpha: message(SHORT, alpha).seconds, gauged["short"])
    beta = solved(lambda beta: message(BUCKET_BYTES, alpha, beta).seconds, gauged["long"])
    start = solved(
        lambda start: message(SHORT, alpha, cpu_per_message=start).cpu_seconds,
        min(gauged["start"], 0.99 * gauged["short"] * found["cores"] / found["size"]),
    )
    carry = solved(
        lambda carry: (
            message(
                BUCKET_BYTES, alpha, beta, cpu_per_message=start, cpu_per_byte=carry
            ).cpu_seconds
        ),
        gauged["work"],
    )
    return Link(alpha, beta), {"cpu_per_message": start, "cpu_per_byte": carry}


def solved(rising, value):
    """Return the seconds, up to one, for which the function `rising` has `value`."""
    low, high = 1e-15, 1.0
    while high > 1.001 * low:
        middle = (low * high) ** 0.5
        low, high = (middle, high) if rising(middle) < value else (low, middle)
    return low


def seconds(found, name, gauged, link, tcp):
    """Return what `mpitrain advise` says of a step."""
    profile = profiles.read(found["model"])
    update = gauged["update"] * max(1, found["size"] / found["cores"])
    profile = profile._replace(layers=(profiles.Layer("update", 0, update, 0.0), *profile.layers))
    if "synchronizer" in options(name):
        busy = gauged["forward"] + gauged["backward"] + gauged["update"]
        ranks = placed(found, link, **tcp, program_load=busy / (profile.forward + profile.backward))
    else:  # what a replay computes is to write its gradients, and to copy them
        ranks = placed(found, link, **tcp, copy_rate=profile.nbytes / gauged["backward"])
    _, nbytes, _ = profile.gradients()
    ends = [
        members[-1] + 1
        for members in arena.cut([""] * len(nbytes), nbytes, BUCKET_BYTES, arena.EDGE_BYTES)
    ]
    if name == "wait_free":
        return step_model.dense_step(profile, name, ranks, models.AHEAD, ends).seconds
    shards = 1 if "synchronizer" in options(name) else encoders(options(name), ranks)[1]
    speed = shards / gauged["pack"]
    return step_model.method_step(profile, options(name), ranks, speed, models.AHEAD, ends).seconds


if __name__ == "__main__":
    main()
