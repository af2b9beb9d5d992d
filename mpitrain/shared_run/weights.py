"""The run's weights in rank 0's host memory, and their deltas and means as files.

A file has an entry for each chunk of each tensor: its bytes (int64), a digest (uint32), and the
message. That is the encoded delta of a trained parameter, or the new value of a buffer or frozen
parameter. It is empty where these are unchanged.
`Int8` and `Int4` have only even levels in these files, which the jobs of any release can read.
"""

import struct
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, BinaryIO

import torch
from torch import Tensor

from mpitrain import compressors
from mpitrain.compressors.exchange import mean_compressor
from mpitrain.compressors.quantizers import with_even_levels
from mpitrain.errors import Damaged
from mpitrain.shared_run.decisions import NOT_FINITE
from mpitrain.shared_run.learner import Learner, flat_on_host
from mpitrain.shared_run.member import BadDelta, Delta, reading_delta
from mpitrain.synchronizers import DiLoCo
from mpitrain.synchronizers.local_steps.replica import wide_dtype
from mpitrain.utils.digests import sketch_digest
from mpitrain.utils.torch_compat import unwrapped_name

CHUNK = 1 << 18  # elements, which stay in the CPU's cache; part of the stored format
ENTRY = struct.Struct("<qI")


def _checksum(flat: Tensor) -> int:
    """Sums of 8-byte words are several times as fast as those of bytes, or CRC32."""
    is_whole = flat.nbytes and flat.nbytes % 8 == 0
    return sketch_digest(flat.view(torch.int64) if is_whole else flat)


@dataclass
class Chunk:
    name: str
    span: slice
    anchor: Tensor  # the run's values
    trained: bool
    codec: Any  # None for dense values
    residual: Tensor | None = None

    @property
    def final_codec(self) -> Any:
        """The codec of a mean or a job's last delta, whose error no later round makes up for."""
        if self.codec is None:
            return None
        return compressors.Int8() if self.codec.feedback else mean_compressor(self.codec)

    def write(self, file: BinaryIO, values: Tensor | None, final: bool) -> None:
        codec = self.final_codec if final else self.codec
        if values is None:
            message = self.anchor.new_empty(0, dtype=torch.uint8)
        elif codec is None:
            message = values.view(torch.uint8)
        else:
            if with_seed := compressors.traits_of(codec).with_seed:
                codec = with_seed(sketch_digest(values))
            if codec.feedback and not final:
                self.residual = torch.empty_like(values)
            message = values.new_zeros(codec.length(len(values)), dtype=torch.uint8)
            with_even_levels(codec).encode(values, message, None if final else self.residual)
        file.write(ENTRY.pack(len(message), _checksum(message)))
        file.write(message.numpy().data)

    def read(self, file: Any, final: bool) -> Tensor | None:
        codec = self.final_codec if final else self.codec
        dtype = wide_dtype(self.anchor) if self.trained else self.anchor.dtype
        values = torch.empty_like(self.anchor, dtype=dtype)
        message = values.view(torch.uint8)
        if codec is not None:
            message = message.new_empty(codec.length(len(values)))
        entry = file.read(ENTRY.size)
        if entry.startswith(bytes(8)):
            message = message[:0]
        if entry != ENTRY.pack(file.readinto(message.numpy().data), _checksum(message)):
            raise Damaged(f"{file.name} is damaged in {self.name!r}")
        if codec is not None and len(message):
            codec.sum(message[None], values)
        return values if len(message) else None

    def is_finite(self, values: Tensor) -> bool:
        if self.trained:
            return bool(values.sum().isfinite())
        return bool((values.double().isfinite() | ~self.anchor.double().isfinite()).all())  # masks


class Weights:
    """Implements `member.Model`. The model itself changes only in `load`, `save` and `restore`."""

    def __init__(self, learner: Learner, synchronizer: Any) -> None:
        self._learner = learner
        is_diloco = isinstance(synchronizer, DiLoCo)
        self._outer = synchronizer if is_diloco else DiLoCo(lr=1, momentum=0)
        self._anchors = {name: flat_on_host(x).clone() for name, x in learner.tensors().items()}
        self._chunks = {name: list(self._cut(name)) for name in self._anchors}
        self._momentum: dict[str, Tensor] = {}
        self._update_checksum()

    def write_delta(self, file: BinaryIO, last: bool) -> None:
        for name, tensor in self._learner.tensors().items():
            flat = flat_on_host(tensor)
            is_still = torch.equal(flat, self._anchors[name])  # then it takes no outer step
            for chunk in self._chunks[name]:
                values = flat[chunk.span]
                if is_still or not chunk.trained and torch.equal(values, chunk.anchor):
                    chunk.write(file, None, last)
                    continue
                if chunk.trained:
                    values = values.to(wide_dtype(values)) - chunk.anchor
                if chunk.residual is not None:
                    values += chunk.residual
                    chunk.residual = None
                chunk.write(file, values, last)

    def merge(self, deltas: Mapping[str, Delta], file: BinaryIO) -> None:
        """Average the deltas. Buffers come from the first job, as DDP takes them from rank 0."""
        for chunk in self._all_chunks():
            mean = None
            for job, delta in deltas.items():
                with reading_delta(job):
                    values = chunk.read(delta.file, delta.last)
                if values is None:
                    continue
                if not chunk.is_finite(values):
                    raise BadDelta(job, NOT_FINITE)
                if mean is None:
                    mean = values.mul_(delta.share) if chunk.trained else values
                elif chunk.trained:
                    mean.add_(values, alpha=delta.share)
            chunk.write(file, mean, final=True)

    def apply(self, mean: BinaryIO) -> None:
        for chunk in self._all_chunks():
            if (values := chunk.read(mean, final=True)) is None:
                continue
            if chunk.trained:
                chunk.anchor.add_(self._outer_step(chunk, values))
            else:
                chunk.anchor.copy_(values)
        self._update_checksum()

    def restore(self) -> None:
        """Put the run's weights into rank 0's model."""
        self._learner.write(self._anchors)

    def save(self, directory: str, rounds: int, record: dict[str, Any]) -> None:
        with self._learner.with_master_weights():
            self.restore()
        self._learner.save(directory, rounds, record | {"momentum": self._momentum})

    def load(self, path: str, of_other_run: bool = False) -> dict[str, Any]:
        state = self._learner.load(path, of_other_run)
        for name, tensor in self._learner.tensors().items():
            self._anchors[name].copy_(flat_on_host(tensor))
        for chunk in self._all_chunks():
            chunk.residual = None
        momentum = state["momentum"] if self._outer.momentum else {}
        self._momentum = {unwrapped_name(name): x for name, x in momentum.items()}
        self._update_checksum()
        return state

    def _outer_step(self, chunk: Chunk, delta: Tensor) -> Tensor:
        """Return the step of `OuterSGD`, with the same bits on every kind of CPU."""
        outer = self._outer
        if outer.momentum:
            if chunk.name not in self._momentum:
                self._momentum[chunk.name] = delta.new_zeros(len(self._anchors[chunk.name]))
            velocity = self._momentum[chunk.name][chunk.span]
            # In float64 the product of two float32 is exact, with or without fused multiply-add.
            factor = delta.new_tensor(outer.momentum).item()
            wide = delta.double()
            velocity.copy_(torch.add(wide, velocity, alpha=factor))
            delta.copy_(wide.add_(velocity, alpha=factor) if outer.nesterov else velocity)
        return delta if outer.lr == 1 else delta.mul_(outer.lr)

    def _cut(self, name: str) -> Iterator[Chunk]:
        flat, codec = self._anchors[name], self._learner.codecs.get(name)
        if codec is not None and codec.length(len(flat)) >= len(flat) * wide_dtype(flat).itemsize:
            codec = None
        for start in range(0, len(flat), CHUNK):
            span = slice(start, start + CHUNK)
            yield Chunk(name, span, flat[span], name in self._learner.trained, codec)

    def _all_chunks(self) -> Iterator[Chunk]:
        return (chunk for chunks in self._chunks.values() for chunk in chunks)

    def _update_checksum(self) -> None:
        digests = [_checksum(chunk.anchor) for chunk in self._all_chunks()]
        self.checksum = zlib.crc32(repr(digests).encode())
