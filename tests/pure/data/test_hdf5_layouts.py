"""HDF5Dataset reads files of one sample, and windows of rows, as numpy indexes the joined array."""

import pickle

import h5py
import numpy
import pytest
import torch
from torch.utils.data import DataLoader

import mpitrain as mt
from mpitrain.comm import threaded
from mpitrain.data import hdf5
from mpitrain.errors import UsageError
from mpitrain.utils import refusals

pytestmark = pytest.mark.filterwarnings("error::UserWarning")
X = numpy.arange(20 * 6, dtype="i2").reshape(20, 3, 2)
PARTS = [range(9), [], [9], range(10, 18), [18, 19]]


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(hdf5, "MAX_CHECKED_FILES", 2)


def write(parts):
    """Write rows of X, packed differently in each file; a part that is a number is one sample."""
    for number, rows in enumerate(parts):
        with h5py.File(f"{number:02}.h5", "w") as file:
            x = X[rows] - number
            options = {"chunks": (4, *x.shape[1:]), "maxshape": (None, *x.shape[1:])}
            file.create_dataset("x", data=x, fletcher32=True, **options)
            file["x"].attrs.update(add_offset=float(number), units="K")
            file["t"] = rows


@pytest.mark.parametrize("across", [True, False])
@pytest.mark.parametrize("window", [(0, 6), (2, -3, 2, 0), range(9), [1, 2], [-1], [0]])
def test_a_window_holds_the_rows_at_its_offsets(window, across):
    write(PARTS)
    dataset = mt.HDF5Dataset("*.h5", "x", decode=True, window=window, across_files=across)
    rows = [
        [t + offset for offset in window]
        for part in ([range(20)] if across else PARTS)
        for t in part
        if all(t + offset in part for offset in window)
    ]
    assert numpy.array_equal(torch.stack(list(dataset)), X[rows])
    dataset.transform, order = lambda x: x.add_(1), [0, *reversed(range(len(rows)))]
    assert numpy.array_equal(torch.stack(dataset.__getitems__(order)), X[rows][order] + 1)


@pytest.mark.parametrize("window", [4, [], [0.5], (0, 20)])
def test_a_window_without_samples_is_refused(window):
    write(PARTS)
    with pytest.raises(UsageError, match="give offsets|spans 21 rows.* at most 20"):
        mt.HDF5Dataset("*.h5", "t", window=window)


@pytest.mark.parametrize("single", [False, True])
def test_staged_windows_are_shuffled_and_resumed_by_a_worker(tmp_path, single):
    write(range(20) if single else PARTS)
    options = {"decode": True, "stage": "local", "window": (0, 4), "sample_per_file": single}
    made = threaded.run(3, lambda comm: mt.HDF5Dataset("*.h5", ["x", "t"], comm=comm, **options))
    dataset = pickle.loads(pickle.dumps(made[1]))
    for path in tmp_path.glob("*.h5"):
        path.unlink()
    expected = [(1, 1)] * 16 if single else [(9, 4), (1, 4), (6, 4)]
    assert [pair for pair in dataset.chunks if pair[0]] == expected
    first, second = (mt.Sampler(len(dataset), 4, chunks=dataset.chunks) for _ in range(2))
    seen = []
    for _ in first.epochs(1):
        for index, batch in first.batches(DataLoader(dataset, batch_sampler=first)):
            if index == 0:
                seen.append(batch)
                second.load_state_dict(first.state_dict())
    workers = {"num_workers": 1, "multiprocessing_context": "fork", "timeout": 60}
    loader = DataLoader(dataset, batch_sampler=second, **workers)
    seen += [batch for _ in second.epochs(1) for _, batch in second.batches(loader)]
    x, t = map(torch.cat, zip(*seen, strict=True))
    assert sorted(t.tolist()) == [[n, n + 4] for n in range(16)] and numpy.array_equal(x, X[t])


def test_a_file_of_one_sample_may_hold_scalars_of_any_type():
    with h5py.File("a", "w") as file:
        file["x"], file["name"], file["record"] = X, "é", numpy.array((5,), [("a", ">i2")])
        file.create_dataset("ragged", (), h5py.vlen_dtype("i2"))[()] = X[0, 0]
    keys = ["x", "name", "record", "ragged"]
    ((x, name, record, ragged),) = mt.HDF5Dataset("a", keys, sample_per_file=True)
    assert numpy.array_equal(x, X) and (name, record, ragged.tolist()) == ("é", {"a": 5}, [0, 1])
    ((_, name, record, _),) = mt.HDF5Dataset(["a", "a"], keys, sample_per_file=True, window=(0, 1))
    assert name == ["é", "é"] and record["a"].tolist() == [5, 5]


@pytest.mark.parametrize("stage", [None, "local"])
def test_files_that_the_constructor_skips_are_checked_when_read(tmp_path, stage):
    write([0, [1, 1], *range(2, 20)])
    (tmp_path / "02.h5").write_bytes(b"")
    damaged = tmp_path / "03.h5"
    damaged.write_bytes(damaged.read_bytes().replace((X[3] - 3).tobytes(), X[0].tobytes()))
    for name, units in ("04.h5", "degC"), ("05.h5", "warmth"), ("06.h5", "warmth"):
        with h5py.File(name, "r+") as file:
            file["x"].attrs["units"] = units
    dataset = mt.HDF5Dataset("*.h5", "x", decode=True, sample_per_file=True, stage=stage)
    for index, cause in enumerate([r"\(2, 3, 2\)", "0 bytes", "damaged", "degC"], 1):
        with pytest.raises((UsageError, OSError), match=f"(?=.*/0{index}.h5).*{cause}"):
            dataset[index]
    with pytest.warns(UserWarning, match="'warmth' in .*05.h5"):
        dataset[5]
    assert numpy.array_equal(dataset[6], X[6])


def test_a_skipped_file_that_links_to_another_is_read_in_place():
    write(range(5))
    with h5py.File("01.h5", "w") as file:
        file["t"] = h5py.ExternalLink("04.h5", "t")
    dataset = mt.HDF5Dataset("*.h5", "t", sample_per_file=True, stage="local")
    with pytest.warns(UserWarning, match="refers to other files"):
        assert dataset[1] == 4


def test_windows_over_files_whose_numbers_sort_wrongly_are_refused(tmp_path, monkeypatch):
    write(PARTS)
    for name in "m9", "m10", "t0.25", "t0.5":
        (tmp_path / name).symlink_to("00.h5")
    with pytest.raises(UsageError, match="from .*/m10' into .*/m9'"):
        mt.HDF5Dataset("m*", "t", window=(0, 1))
    mt.HDF5Dataset("m*", "t", window=(0, 1), across_files=False)
    for paths in ["m9", "m10"], ["t0.5", "m9"], "t*":
        mt.HDF5Dataset(paths, "t", window=(0, 1))
    monkeypatch.setattr(refusals, "_allowed", {"unordered_files"})
    mt.HDF5Dataset("m*", "t", window=(0, 1))
