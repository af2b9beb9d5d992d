"""The collective path, as far as an h5py without MPI can go; the rest is in tests/mpi."""

import itertools
import random

import h5py
import numpy
import pytest
import torch
from checkpoint_ranks import together

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.format import hdf5
from mpitrain.checkpoint.format.dtypes import DTYPES
from mpitrain.checkpoint.format.layout import Entry
from mpitrain.checkpoint.writing import collective
from mpitrain.checkpoint.writing.job import Job
from mpitrain.errors import UsageError


@pytest.mark.parametrize("shape", [(7,), (3, 4), (2, 3, 5), (2, 1, 3, 2), (1, 1), (4, 0, 2)])
def test_boxes_hold_exactly_the_elements_in_their_order(shape):
    numbers = numpy.arange(numpy.prod(shape)).reshape(shape)
    for lo, hi in itertools.combinations_with_replacement(range(numbers.size + 1), 2):
        found = [
            numbers[tuple(slice(at, at + n) for at, n in zip(start, extent, strict=True))]
            for start, extent in collective.pieces(shape, lo, hi)
        ]
        flat = [number for box in found for number in box.flatten().tolist()]
        assert flat == list(range(lo, hi))
        assert len(found) <= 2 * len(shape)


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_datasets_written_in_boxes_have_the_bytes_of_every_span(tmp_path, size):
    chance = random.Random(size)
    entries = [Entry(f"/model/{name}", name, (3, 5, 11), DTYPES[name][0]) for name in DTYPES]
    entries += [
        Entry("/model/scalar", "float32", (), 4),
        Entry("/model/none", "int8", (0,), 1),
        Entry("/rng/torch_cpu", "uint8", (size, 300), 1, "rows"),
        Entry("/documents/model", "text", (), 77, "root"),
    ]
    data = {entry.path: chance.randbytes(entry.nbytes) for entry in entries}
    path = str(tmp_path / "file.h5")
    made = hdf5.create(path, entries)
    for rank in range(size):
        known = tuple(entries if rank == 0 else entries[:-1])
        job = Job(str(tmp_path), "file.h5", "-", "collective", 1, rank, size, 256, known)
        spans = job.spans()
        with h5py.File(path, "r+") as file:
            report = collective.write_spans(
                file,
                job,
                lambda which, spans=spans: memoryview(
                    bytearray(
                        data[entries[spans[which].entry].path][spans[which].lo : spans[which].hi]
                    )
                ),
            )
        assert len(report["sums"]) == sum(-(-(hi - lo) // 256) for _, lo, hi in spans)
    with open(path, "rb") as file:
        whole = file.read()
    for entry, offset in zip(entries, made["offsets"], strict=True):
        assert whole[offset : offset + entry.nbytes] == data[entry.path]


def test_an_h5py_without_mpi_is_refused_on_all_ranks(tmp_path, monkeypatch):
    class Config:
        mpi = False

    monkeypatch.setattr(h5py, "get_config", Config)
    with pytest.raises(UsageError, match="built with MPI.*mode='shared' needs none") as error:
        together(2, lambda comm: Checkpoints(tmp_path, mode="collective", comm=comm))
    assert len(error.value.all_ranks) == 2 and all(error.value.all_ranks)


def test_a_collective_save_cannot_be_left_to_processes_without_mpi(tmp_path, monkeypatch):
    monkeypatch.setattr(collective, "refuse", lambda comm: None)
    checkpoints = Checkpoints(tmp_path, mode="collective")
    with pytest.raises(UsageError, match="have no MPI"):
        checkpoints.save(1, model=torch.nn.Linear(1, 1), blocking=False)
