"""Named streams: generators that the program made for itself, saved and restored rank by rank.

The state of each is bytes, as many on every rank:

    torch.Generator          what get_state() returns
    numpy.random.Generator   bit_generator.state as JSON, arrays as lists, filled up with spaces
    random.Random            as the stream "python" of `rng`
"""

import json
import random
import zlib
from typing import Protocol

import numpy
import torch

from mpitrain.checkpoint.contents import rng
from mpitrain.errors import Damaged, Mismatch, UsageError

ROOM = 1 << 14  # bytes of a numpy generator's state: the longest, MT19937's, takes half of it


class RandomStream(Protocol):
    """A random generator whose state is bytes."""

    def capture(self) -> bytes: ...
    def restore(self, state: bytes) -> None: ...


def stream(name, generator, known):
    """Return the stream of `generator`; raises UsageError for a name or kind that cannot be."""
    if not isinstance(name, str) or not name or name in rng.NAMES or name in known:
        raise UsageError(f"name={name!r}: give a string that no other generator uses; "
                         f"{', '.join(rng.NAMES)} are saved automatically")
    for kind, of in ((torch.Generator, Torch), (numpy.random.Generator, Numpy),
                     (random.Random, Python)):
        if isinstance(generator, kind):
            return of(generator)
    raise UsageError(f"generator={type(generator).__name__}: give a torch.Generator, a "
                     "numpy.random.Generator or a random.Random")


class Torch:
    """A torch.Generator."""

    def __init__(self, generator):
        self.generator = generator

    def capture(self):
        """Return the state as bytes."""
        return self.generator.get_state().numpy().tobytes()

    def restore(self, state):
        """Set a state that `capture` returned."""
        self.generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))


class Numpy(Torch):
    """A numpy.random.Generator, of any of numpy's bit generators."""

    def capture(self):
        text = json.dumps(self.generator.bit_generator.state, default=lambda array: array.tolist())
        return text.encode("ascii").ljust(ROOM)

    def restore(self, state):
        bits = self.generator.bit_generator
        bits.state = _like(json.loads(state), bits.state)


class Python(Torch):
    """A random.Random."""

    def capture(self):
        return rng.python_bytes(self.generator)

    def restore(self, state):
        rng.set_python(self.generator, state)


def _like(saved, mine):
    """Return `saved` with arrays where `mine` has them."""
    if isinstance(mine, dict):
        return {key: _like(saved[key], value) for key, value in mine.items()}
    if isinstance(mine, numpy.ndarray):
        return numpy.array(saved, mine.dtype)
    return saved


def check(reader, own, rank=0):
    """Raise Damaged or Mismatch if what the file holds of these streams is none of their states."""
    size = reader.index.world_size
    for name, one in own.items():
        stored, mine = reader.index.datasets.get(rng.path_of(name)), one.capture()
        if stored is None:
            continue
        if stored.shape != (size, len(mine)):
            raise Damaged(f"{reader.index.name}: {stored.path} is {stored.shape}, and not "
                          f"({size}, {len(mine)})")
        if isinstance(one, Numpy):
            was, now = (json.loads(state)["bit_generator"]
                        for state in (reader.row(stored.path, rank % size), mine))
            if was != now:
                raise Mismatch(f"the generator {name!r} was {was} and is {now}")


def of_new_rank(name, state, seed):
    """Return the state of a stream on a rank that was not there. state: another rank's."""
    seed += zlib.crc32(name.encode())
    if len(state) == ROOM:
        kind = getattr(numpy.random, json.loads(state)["bit_generator"])
        return Numpy(numpy.random.Generator(kind(seed))).capture()
    if len(state) == rng.PYTHON_BYTES:
        return Python(random.Random(seed)).capture()
    generator = torch.Generator()
    generator.manual_seed(seed)
    return Torch(generator).capture()
