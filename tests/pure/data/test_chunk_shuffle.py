"""Sampler(chunks=...) keeps the Sampler's guarantees, and HDF5 decodes fewer chunks."""

import ctypes
import itertools
import multiprocessing
import pickle
from collections import Counter
from types import SimpleNamespace

import h5py
import numpy
import pytest
from torch.utils.data import DataLoader

import mpitrain as mt
from mpitrain.data import Seeded
from mpitrain.errors import Mismatch, UsageError

FILES = [(37, 16), (0, 4), (3, 64), (50, 1), (100, 10), (13, 8)]  # 203 samples


def samplers(size, *args, **options):
    places = [SimpleNamespace(rank=rank, size=size) for rank in range(size)]
    return [mt.Sampler(*args, comm=place, **options) for place in places]


def drawn(ranks, batches=None):
    """Return the samples of the next global batches of an epoch."""
    passes = [itertools.islice(iter(sampler), batches) for sampler in ranks]
    return [sample for step in zip(*passes, strict=True) for batch in step for sample in batch]


@pytest.mark.parametrize("group", [1, 3, 8, 1000])
@pytest.mark.parametrize("chunks", [FILES, 1, 7, 16, 500, [(5, 5)] * 40 + [(3, 5)]])
def test_every_epoch_is_another_permutation(chunks, group):
    sampler = mt.Sampler(203, 203, chunks=chunks, samples_per_chunk=group)
    first, second = drawn([sampler]), drawn([sampler])
    assert sorted(first) == sorted(second) == list(range(203)) and first != second


def test_a_resume_on_other_ranks_continues_the_same_order():
    whole = drawn(samplers(1, 203, 203, seed=4, chunks=FILES))
    before, after = (samplers(n, 203, b, seed=4, chunks=FILES) for n, b in [(3, 7), (5, 4)])
    start = drawn(before, 3)
    for sampler in after:
        sampler.load_state_dict(before[0].state_dict())
    assert start + drawn(pickle.loads(pickle.dumps(after))) == whole
    assert whole != drawn(samplers(1, 203, 203, seed=5, chunks=FILES))


def test_the_order_is_that_of_stored_checkpoints():
    sampler = mt.Sampler(203, 10, seed=1, chunks=FILES, samples_per_chunk=4)
    assert drawn([sampler], 1) == [3, 14, 9, 4, 157, 150, 153, 156, 69, 76]
    assert sampler.state_dict()["chunks"] == "groups of 4, chunk layout 0f908171"


@pytest.mark.long
def test_every_sample_is_sometimes_in_the_tail_and_its_group_changes():
    sampler = mt.Sampler(19, 16, chunks=8, samples_per_chunk=4)
    epochs = [drawn([sampler]) for _ in range(150)]
    dropped = Counter(sample for epoch in epochs for sample in set(range(19)) - set(epoch))
    assert len(dropped) == 19 and max(dropped.values()) < 2 * 150 * 3 / 19
    groups = [epoch[start : start + 4] for epoch in epochs for start in range(0, 16, 4)]
    assert len({frozenset(group) for group in groups if 0 in group and max(group) < 8}) > 4


def test_a_file_without_chunks_gets_new_groups_beside_a_chunked_one():
    sampler = mt.Sampler(128, 8, chunks=[(64, 1), (64, 16)])
    groups = [batch for _ in range(8) for batch in list(sampler) if 0 in batch]
    assert len(set().union(*groups)) > 24 and max(map(max, groups)) < 64


def test_a_batch_of_a_sorted_file_mixes_like_a_batch_of_its_groups():
    """The mean of n independent uniform values has the variance 1 / (12 n)."""
    sampler = mt.Sampler(10**12, 64, chunks=64)
    means = [numpy.mean(batch) / 10**12 for batch in itertools.islice(sampler, 200)]
    assert numpy.var(means) == pytest.approx(1 / (12 * 8), rel=4 * (2 / 200) ** 0.5)


def test_a_changed_setting_is_noticed_at_load():
    settings = [{}, {"chunks": 16}, {"chunks": 32}, {"chunks": 16, "samples_per_chunk": 4}]
    for saved, loading in itertools.permutations(settings, 2):
        with pytest.raises(Mismatch, match="chunks and samples_per_chunk of the saved run"):
            mt.Sampler(64, 8, **loading).load_state_dict(mt.Sampler(64, 8, **saved).state_dict())


@pytest.mark.parametrize("options", [{"chunks": 1}, {"chunks": 16, "shuffle": False}])
def test_without_groups_to_shuffle_it_is_the_plain_sampler(options):
    ours, plain = mt.Sampler(64, 8, **options), mt.Sampler(64, 8, options.get("shuffle", True))
    assert list(ours) == list(plain) and ours.state_dict() == plain.state_dict()


@pytest.mark.parametrize(
    "options, message",
    [
        *(({"chunks": bad}, "chunks=.*: give") for bad in (0, True, 1.5, "auto", (8, 32, 32), [])),
        ({"chunks": [(100, 8)]}, "describes 100 samples, but length=64"),
        ({"chunks": 8, "samples_per_chunk": 0}, "samples_per_chunk=0"),
        ({"chunks": 8, "weights": [1] * 64}, "leave out chunks or weights"),
    ],
)
def test_bad_arguments_are_refused(options, message):
    with pytest.raises(UsageError, match=message):
        mt.Sampler(64, 8, **options)


COUNTING_FILTER = 300  # in the range that HDF5 reserves for tests
DECODING = 0x100  # H5Z_FLAG_REVERSE
FilterFunction = ctypes.CFUNCTYPE(
    ctypes.c_size_t, ctypes.c_uint, ctypes.c_size_t, ctypes.c_void_p, ctypes.c_size_t
)


class FilterClass(ctypes.Structure):
    """H5Z_class2_t."""

    _fields_ = [
        *((name, ctypes.c_int) for name in ("version", "id", "encodes", "decodes")),
        *((name, ctypes.c_char_p) for name in ("name", "can_apply", "set_local")),
        ("filter", FilterFunction),
    ]


@pytest.fixture
def decoded():
    """Register an HDF5 filter that counts the chunks that this process and its forks decode."""
    counter = multiprocessing.get_context("fork").Value("q", 0)

    def count(flags, _count, _values, nbytes):
        with counter.get_lock():
            counter.value += bool(flags & DECODING)
        return nbytes

    function = FilterFunction(count)
    description = FilterClass(1, COUNTING_FILTER, 1, 1, b"count", None, None, function)
    h5py.h5z.register_filter(ctypes.addressof(description))
    yield counter
    h5py.h5z.unregister_filter(COUNTING_FILTER)


@pytest.mark.parametrize(
    "workers, wrapper",
    [
        (0, None),
        *(pytest.param(*case, marks=pytest.mark.long) for case in [(2, None), (0, Seeded)]),
    ],
)
def test_three_ranks_decode_one_chunk_per_group(tmp_path, monkeypatch, decoded, workers, wrapper):
    # A cache of one sample's chunks, as with files that are much larger than the cache.
    monkeypatch.setattr("mpitrain.data.hdf5.CACHE_NBYTES", 0)
    lengths = [165, 128, 187]  # 480 samples: 59 groups of 8, and remainders of 5 and 3
    for number, rows in enumerate(numpy.split(numpy.arange(480), numpy.cumsum(lengths)[:2])):
        with h5py.File(tmp_path / f"{number}.h5", "w") as file:
            data = rows[:, None].repeat(6, 1)
            file.create_dataset("x", data=data, chunks=(16, 2), compression=COUNTING_FILTER)

    def chunks_per_epoch(**options):
        decoded.value, seen = 0, []
        for sampler in samplers(3, 480, 16, **options):
            dataset = mt.HDF5Dataset(tmp_path / "*.h5", "x")
            loader = DataLoader(
                wrapper(dataset) if wrapper else dataset,
                batch_sampler=sampler,
                num_workers=workers,
                multiprocessing_context="fork" if workers else None,
            )
            seen += [sample for batch in loader for sample in batch[:, 5].tolist()]
            dataset.close()
        assert sorted(seen) == list(range(480))
        return decoded.value / 3  # a sample lies in three chunks

    chunks = [(length, 16) for length in lengths]
    assert chunks == mt.HDF5Dataset(tmp_path / "*.h5", "x").chunks
    assert 31 <= chunks_per_epoch(chunks=chunks) <= 59 + 2
    assert chunks_per_epoch(chunks=chunks, samples_per_chunk=16) <= 29 + 2
    assert chunks_per_epoch() > 5 * 61


def test_a_virtual_dataset_decodes_a_chunk_once_per_batch(tmp_path, decoded):
    rows = numpy.arange(32 * 6).reshape(32, 6)
    layout = h5py.VirtualLayout(rows.shape, rows.dtype)
    with h5py.File(tmp_path / "source.h5", "w") as file:
        source = file.create_dataset("x", data=rows, chunks=(16, 2), compression=COUNTING_FILTER)
        layout[:] = h5py.VirtualSource(source)
    with h5py.File(tmp_path / "virtual.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    indices = [30, 1, 17, 5, 20, 9]
    samples = mt.HDF5Dataset(tmp_path / "virtual.h5", "x").__getitems__(indices)
    assert numpy.array_equal(numpy.stack(samples), rows[indices]) and decoded.value == 2 * 3
