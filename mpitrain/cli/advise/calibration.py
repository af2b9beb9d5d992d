"""Measures how fast this machine encodes and copies, for `mpitrain advise --encode`.

One rank runs the real optimizer on layers that take no time, and the other ranks echo it. That
includes what a compressor benchmark misses (hooks, residuals, cold caches), but not the messages.
"""

import gc
import time
import timeit
from collections.abc import Iterable, Mapping
from dataclasses import replace
from math import inf
from statistics import median
from types import MappingProxyType
from typing import Any, NamedTuple

import torch

from mpitrain.cli.bench import compressors, models
from mpitrain.cli.common import method_spec
from mpitrain.cli.perfmodel import constants
from mpitrain.cli.perfmodel.profiles import Layer, Profile
from mpitrain.comm import threaded
from mpitrain.comm.threaded import Collective, Rendezvous, Work
from mpitrain.errors import UsageError
from mpitrain.optim.optimizer import DistributedOptimizer
from mpitrain.runtime.exit_hooks import thread_as_rank
from mpitrain.utils.refusals import allow

BUCKET_BYTES = 8 << 20
SAMPLE_BYTES = 100 << 20  # of a larger model, only this much is timed
COPY_BYTES = 16 << 20
PERIOD = 2  # steps between synchronizations: with 1, local SGD would send gradients
WARMUP, ROUNDS = 2, 5
HERE = "here"
REFERENCE = "bf16"  # a speed given to --encode is this compressor's
# Other synchronizers scale with the copy speed.
PERIODIC = (
    *("local_sgd", "diloco", "lean_diloco", "one_bit_diloco"),
    *("sparse_loco", "cocod", "easgd", "gossip"),
)


class Speeds(NamedTuple):
    """Speeds of one core in GB/s. Methods that were not measured scale with `copy`."""

    methods: Mapping[str, float] = MappingProxyType({})
    copy: float = constants.COPY_RATE / 1e9

    @property
    def relative(self) -> float:
        """The copy speed relative to the reference machine."""
        return self.copy * 1e9 / constants.COPY_RATE

    @property
    def cpu_per_byte(self) -> float:
        copying = constants.COPY_SHARE
        return constants.CPU_PER_BYTE * (1 - copying + copying / self.relative)

    def rate(self, method: str, size: int, shards: int = 1) -> float:
        """Return the bytes per second of one of `size` senders. `shards` ranks share encoding."""
        seconds = 0.0
        for name in method_spec.part_names(method):
            figures = constants.METHODS[name]
            share = 1 / shards if name in constants.COMPRESSORS else 1
            if name in self.methods:
                seconds += share / figures._replace(speed=self.methods[name]).rate(size)
            else:
                seconds += share / figures.rate(size) / self.relative
        return 1 / seconds if seconds else inf


def parse_speeds(text: str, methods: Iterable[str], profile: Profile, size: int) -> Speeds:
    """Return the speeds that `--encode` asks for."""
    if not text:
        return Speeds()
    if text == HERE:
        torch.set_num_threads(1)
        return measure_speeds(methods, profile, size)
    reference = constants.COMPRESSORS[REFERENCE].speed
    if not (text.replace(".", "", 1).isdigit() and float(text)):
        raise UsageError(f"--encode={text!r}: give GB/s, such as {reference}, or {HERE}")
    return Speeds({REFERENCE: float(text)}, float(text) / reference * constants.COPY_RATE / 1e9)


def measure_speeds(methods: Iterable[str], profile: Profile, size: int) -> Speeds:
    """Time `methods` on the gradients of `profile`, in CPU time since the machine may be busy."""
    source, target = torch.randn(2, COPY_BYTES // 4)
    timer = timeit.Timer(lambda: target.copy_(source), timer=time.thread_time)
    copy = COPY_BYTES / 1e9 / median(timer.repeat(compressors.ROUNDS, number=1))
    run = DryRun(profile, min(size, compressors.RANKS))
    if not run.nbytes:
        return Speeds(copy=copy)
    dense, seconds = run.backward(), {}
    for name in dict.fromkeys(method_spec.part_names("+".join(methods))):
        if name in constants.COMPRESSORS:
            seconds[name] = run.backward(method_spec.options(name)["compressor"]) - dense
        elif name in PERIODIC:
            seconds[name] = run.synchronization(method_spec.options(name)["synchronizer"])
        gc.collect()  # an optimizer is a reference cycle that holds several copies of the model
    gigabytes = run.nbytes / 1e9
    floor = gigabytes / copy  # anything faster than a copy is noise
    return Speeds({name: gigabytes / max(took, floor) for name, took in seconds.items()}, copy)


class Echo(Rendezvous):
    """Completes each collective of rank 0 at once, as if all ranks had sent the same."""

    _overhead = 0.0

    def clock(self) -> float:
        """Return this thread's CPU time, without the time spent on echoing."""
        return time.thread_time() - self._overhead

    def submit(self, key: Any, rank: int, call: Any, value: Any, combine: Any) -> Work:
        start = time.thread_time()
        collective = call if call == "object" else call[0].split()[0]
        if collective == "object":
            value[1].extend([value[0]] * self.size)
        elif collective == "all_to_all":
            value[1].copy_(value[0])
        elif collective == "broadcast" and call[0] != f"broadcast from {rank}":
            value.zero_()  # indices that another rank has chosen
        else:
            compressors.echo(collective, value[0] if collective == "swap" else value, self.size)
        entry = Collective(call, combine, None)
        entry.values, entry.done = dict.fromkeys(range(self.size)), True
        entry.complete.set()
        self._overhead += time.thread_time() - start
        return Work(self, entry, key)


class DryRun:
    """Times the steps of one of `size` ranks, on tensors like the last ones of `profile`."""

    def __init__(self, profile: Profile, size: int) -> None:
        layers: list[Layer] = []
        self.nbytes, self._size = 0, size
        for layer in reversed(profile.stretched(0, 0).layers):
            if self.nbytes < SAMPLE_BYTES and layer.nbytes >= 4:
                layers.insert(0, layer._replace(nbytes=min(layer.nbytes, SAMPLE_BYTES)))
                self.nbytes += layers[0].nbytes
        self._profile = profile._replace(layers=tuple(layers))
        generator = torch.Generator().manual_seed(0)
        shapes = [models.shape(layer.nbytes // 4) for layer in layers]
        self._gradients = [torch.randn(shape, generator=generator) for shape in shapes]

    def backward(self, compressor: Any = None) -> float:
        if hasattr(compressor, "warmup"):
            compressor = replace(compressor, warmup=0)
        return self._time(1, compressor=compressor)[0]

    def synchronization(self, synchronizer: Any) -> float:
        if hasattr(synchronizer, "adjust_optimizer"):
            synchronizer = replace(synchronizer, adjust_optimizer=False)
        return self._time(PERIOD, synchronizer=replace(synchronizer, every=PERIOD))[1]

    def _time(self, steps: int, **options: Any) -> list[float]:
        """Return the CPU seconds of a backward pass, and of `steps` optimizer steps after it."""
        model, loss = models.replay(self._profile, 0)
        for layer, gradient in zip(model, self._gradients, strict=True):
            layer.number = gradient
        echo, samples = Echo(self._size, False, 1), []
        options |= {"schedule": "wait_free", "bucket_bytes": BUCKET_BYTES}
        allow("same_batches")  # the ranks are an echo
        with thread_as_rank():
            inner = NoOpOptimizer(model.parameters(), {})
            optimizer = DistributedOptimizer(inner, model, threaded.Comm(echo, 0), **options)
            for _ in range(WARMUP + ROUNDS):
                optimizer.zero_grad()
                start = echo.clock()
                loss(model).backward()
                middle = echo.clock()
                for _ in range(steps):
                    optimizer.step()
                samples.append((middle - start, echo.clock() - middle))
        return [median(column) for column in zip(*samples[WARMUP:], strict=True)]


class NoOpOptimizer(torch.optim.Optimizer):
    def step(self, closure: Any = None) -> Any:
        """Do nothing: the profile already includes the time of the real optimizer."""
