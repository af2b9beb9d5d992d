"""HDF5Dataset reads windows of (trajectory, time, ...) arrays as numpy slices them."""

import os
import pickle
from pathlib import Path
from unittest.mock import patch

import h5py
import numpy
import pytest
from pages import blocks
from torch.utils.data import DataLoader

import mpitrain as mt
from mpitrain.comm import threaded
from mpitrain.errors import UsageError

with patch.dict(os.environ):  # it sets HDF5_PLUGIN_PATH, which would give other tests its filters
    import netCDF4

pytestmark = pytest.mark.filterwarnings("error::UserWarning")
X = numpy.arange(1, 1 + 3 * 9 * 4, dtype="i2").reshape(3, 9, 4)
PARTS = [X, X[:0], -X[:2, :2], X[:2, :7] + 200]


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(parts, **options):
    for number, x in enumerate(parts):
        with h5py.File(f"{number}.h5", "w") as file:
            file.create_dataset("x", data=x, maxshape=(None,) * 3 if options else None, **options)
            file.update(field=x[:, 0], scalar=x[:, 0, 0])


def trajectories(keys="x", window=(0, 1), window_axis=1, **options):
    return mt.HDF5Dataset("*.h5", keys, window=window, window_axis=window_axis, **options)


@pytest.mark.parametrize("options", [{}, {"chunks": (2, 4, 3), "compression": "gzip"}])
@pytest.mark.parametrize("window", [range(3), range(1, 6, 2), (2, -3, 2, 0, 1), [0]])
def test_a_window_holds_the_steps_of_one_trajectory(window, options):
    write(PARTS, **options)
    dataset = trajectories(["x", "field", "scalar"], window, [1, None, 1])
    expected = [
        [x[[t + offset for offset in window]].tolist(), x[0].tolist(), x[0, 0]]
        for part in PARTS
        for x in part
        for t in range(len(x))
        if all(0 <= t + offset < len(x) for offset in window)
    ]
    assert [[value.tolist() for value in sample] for sample in dataset] == expected
    dataset.transform = lambda sample: [value.neg_().tolist() for value in sample]  # in place
    order = [0, *reversed(range(len(expected)))]
    negated = [[numpy.negative(value).tolist() for value in expected[index]] for index in order]
    assert dataset.__getitems__(order) == negated


@pytest.mark.parametrize("options", [{}, {"chunks": (1, 2, 4)}])
def test_only_the_steps_of_the_window_are_read(options, monkeypatch):
    write([X], **options)
    dataset = trajectories(window=(0, 4))
    original, counts = h5py.Dataset.__getitem__, []

    def counted(array, selection):
        counts.append((values := original(array, selection)).size)
        return values

    monkeypatch.setattr(h5py.Dataset, "__getitem__", counted)
    dataset[6]
    assert sum(counts) == X[1, [1, 5]].size


@pytest.mark.parametrize(
    "chunks, expected", [((1, 3, 4), [(24, 3), (12, 3)]), ((2, 9, 4), [(24, 16), (12, 12)])]
)
def test_chunks_count_the_windows_that_begin_in_one(chunks, expected):
    write([X, X[:2, :7]], chunks=chunks)
    assert trajectories().chunks == expected


def test_ranks_stage_and_decode_files_of_different_lengths():
    write(PARTS, chunks=(1, 3, 4))
    for number in range(len(PARTS)):
        with h5py.File(f"{number}.h5", "r+") as file:
            file["x"].attrs["add_offset"] = number + 0.5
    made = threaded.run(2, lambda comm: trajectories(comm=comm, stage="local", decode=True))
    for path in Path().glob("*.h5"):
        path.unlink()
    dataset = pickle.loads(pickle.dumps(made[1]))
    sampler = mt.Sampler(len(dataset), 2, chunks=dataset.chunks, samples_per_chunk=2, comm="self")
    found = [x for batch in DataLoader(dataset, batch_sampler=sampler) for x in batch.tolist()]
    decoded = [x + number + 0.5 for number, part in enumerate(PARTS) for x in part]
    assert sorted(found) == sorted(
        x[t : t + 2].tolist() for x in decoded for t in range(len(x) - 1)
    )


def test_only_windows_in_an_unwritten_chunk_are_refused():
    with h5py.File("0.h5", "w") as file:
        x = file.create_dataset("x", X.shape, X.dtype, chunks=(2, 3, 2))
        x[:2], x[2, :6], x[2, 6:, :2] = X[:2], 0, 1
    dataset = trajectories()
    assert [dataset[index].tolist() for index in (15, 20)] == [X[1, 7:].tolist(), [[0] * 4] * 2]
    with pytest.raises(UsageError, match=r"the chunk at \[2, 6, 2\] .* was never written"):
        dataset[21]


def test_a_short_netcdf_variable_is_padded_along_both_axes():
    with netCDF4.Dataset("0.h5", "w") as file:
        axes = [file.createDimension(name, None) for name in ("run", "time")]
        file.createVariable("longer", "f4", axes)[:3, :9] = X[..., 0]
        file.createVariable("x", "f4", axes)[:2, :4] = X[:2, :4, 0]
    padded = numpy.full((3, 9), numpy.nan)
    padded[:2, :4] = X[:2, :4, 0]
    found = list(trajectories(decode=True, pad=True))
    numpy.testing.assert_array_equal(found, [x[t : t + 2] for x in padded for t in range(8)])


def test_trajectories_that_became_shorter_are_noticed():
    write([X])
    dataset = trajectories()
    write([X[:, :8]])
    with pytest.raises(OSError, match="had 9 steps, and have 8"):
        dataset[0]


@pytest.mark.parametrize(
    "options, text",
    [
        ({"window_axis": 2}, "window_axis=2: give 0, 1, or a list"),
        ({"window_axis": [1, None]}, "an entry for each of the 1 keys"),
        ({"window": None}, "needs a window"),
        ({"sample_per_file": True}, "pass across_files=False"),
        ({"window": (0, 9)}, "spans 10 steps, but the longest trajectory has 9"),
        ({"keys": "scalar"}, r"needs a key of shape \(trajectory, time"),
        ({"keys": ["x", "field"]}, "{'x': 9, 'field': 4}; give window_axis as a list"),
    ],
)
def test_what_gives_no_windows_is_refused(options, text):
    write([X])
    with pytest.raises(UsageError, match=text):
        trajectories(**options)


@pytest.mark.parametrize("decode", [None, True])
def test_files_with_different_grids_are_refused(decode):
    write([X, X[..., :3]])
    with pytest.raises(UsageError, match=r"int16 \(steps, 4\) in .* but int16 \(steps, 3\)"):
        trajectories(decode=decode)


def test_the_examples_of_the_manual_give_the_shapes_that_it_shows():
    density = numpy.random.default_rng(0).random((2, 6, 64, 64), "f4")
    Path("train").mkdir()
    with h5py.File("train/0.hdf5", "w") as file:
        file["t0_fields/density"], file["t0_fields/obstacles"] = density, density[:, 0]
        file["t1_fields/velocity"] = numpy.stack([density, density], axis=-1)
        file["scalars/viscosity"] = [0.5, 0.25]
    usual, constant = [x.text for x in blocks("data.md", "python") if "window_axis" in x.text]
    exec(usual, names := {"mt": mt})
    assert [value.shape for value in names["dataset"][0]] == [(5, 64, 64), (5, 64, 64, 2), ()]
    assert numpy.array_equal(names["target"], density[0, 4])
    exec(constant, names)
    assert numpy.array_equal(names["dataset"][3][1], density[1, 0])
