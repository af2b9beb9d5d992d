"""The random generators of one rank: torch's on CPU and GPU, numpy's global one, Python's.

Each is a *stream*: its state as bytes, as many on every rank. Generators of your own are streams,
too, by the names you give them: see `streams`.

Row layouts: torch_cpu, torch_cuda, torch_xpu: what get_rng_state returns. numpy: 624 uint32 keys,
then uint32 position, uint32 has_gauss, float64 cached gaussian. python: 625 uint32, then float64
next gaussian, NaN if there is none.
"""

import hashlib
import math
import random
import struct
import threading
from contextlib import contextmanager

import numpy
import torch

from mpitrain.checkpoint.format.layout import quoted
from mpitrain.errors import Damaged, UsageError
from mpitrain.utils.gpu_threads import GPU_TYPES, gpu_type

# Two threads in torch.get_rng_state can take the generator's lock and Python's in opposite order.
_one_at_a_time = threading.Lock()
NAMES = ("torch_cpu", "torch_cuda", "numpy", "python")  # refused for the program's own generators
GPU_NAMES = tuple(f"torch_{kind}" for kind in GPU_TYPES)
_NUMPY = struct.Struct("<624I2Id")
_PYTHON = struct.Struct("<625Id")
PYTHON_BYTES = _PYTHON.size


def capture():
    """Return the state of each stream: name -> bytes."""
    if (name := numpy.random.get_state(legacy=False)["bit_generator"]) != "MT19937":
        raise UsageError(f"numpy's global generator is {name}; a checkpoint holds MT19937 only: "
                         "keep other generators' state in extra")
    _, keys, position, has_gauss, cached = numpy.random.get_state(legacy=True)
    with _one_at_a_time:
        torch_cpu = torch.get_rng_state().numpy().tobytes()
    streams = {
        "torch_cpu": torch_cpu,
        "numpy": _NUMPY.pack(*keys.tolist(), position, has_gauss, cached),
        "python": python_bytes(random),
    }
    if kind := gpu_type(initialized=True):
        streams[f"torch_{kind}"] = torch.get_device_module(kind).get_rng_state().numpy().tobytes()
    return streams


def restore(streams):
    """Set each stream that is known here to a state that `capture` returned."""
    if "torch_cpu" in streams:
        state = torch.frombuffer(bytearray(streams["torch_cpu"]), dtype=torch.uint8)
        with _one_at_a_time:
            torch.set_rng_state(state)
    if "numpy" in streams:
        *keys, position, has_gauss, cached = _NUMPY.unpack(streams["numpy"])
        if position > len(keys):  # numpy would read beyond the keys
            raise Damaged(f"/rng/numpy says it is at word {position} of {len(keys)}")
        numpy.random.set_state(("MT19937", numpy.array(keys, numpy.uint32), position, has_gauss,
                                cached))
    if "python" in streams:
        set_python(random, streams["python"])
    if streams.keys() & GPU_NAMES and (name := f"torch_{gpu_type()}") in streams:
        state = torch.frombuffer(bytearray(streams[name]), dtype=torch.uint8)
        torch.get_device_module(gpu_type()).set_rng_state(state)


@contextmanager
def preserved():
    """Leave the global random generators as they are at entry."""
    streams = capture()
    try:
        yield
    finally:
        restore(streams)


def path_of(name):
    """Return the path of the dataset of a stream."""
    return f"/rng/{quoted(name)}"


def python_bytes(generator):
    """Return the state of a random.Random, or of the module `random`, as bytes."""
    _, words, gauss = generator.getstate()
    return _PYTHON.pack(*words, math.nan if gauss is None else gauss)


def set_python(generator, state):
    """Set a state that `python_bytes` returned."""
    *words, gauss = _PYTHON.unpack(state)
    generator.setstate((3, tuple(words), None if math.isnan(gauss) else gauss))


def seed_new_rank(rank, streams):
    """Seed the streams of a rank that was not there, from its number and another's streams.

    Return the seed, for generators that are not global.
    """
    digest = hashlib.sha256(rank.to_bytes(8, "little"))
    for name in sorted(streams):
        digest.update(streams[name])
    seed = int.from_bytes(digest.digest()[:8], "little") >> 1
    with _one_at_a_time:
        torch.manual_seed(seed)
    numpy.random.seed(seed % (1 << 32))
    random.seed(seed)
    return seed
