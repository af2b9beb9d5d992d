"""HDF5Dataset names data that is not there, and reads sound files that look similar."""

import errno
import fcntl
import os
import pickle
import shutil

import h5py
import pytest

import mpitrain as mt
from mpitrain.errors import UsageError
from mpitrain.utils import refusals

pytestmark = pytest.mark.filterwarnings("error::UserWarning")
ROWS = [1, 2, 3, 4]


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(path, rows=ROWS, **options):
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=rows, **options)


def join(path, name, taken=None, length=4, **options):
    layout, source = h5py.VirtualLayout((length,), "i8"), h5py.VirtualSource(name, "x", (4,))
    layout[:4] = h5py.VirtualSource(name, "x", (9,))[taken] if taken else source
    with h5py.File(path, "w") as file:
        file.create_virtual_dataset("x", layout, **options)


def read(path, **options):
    return [int(row) for row in mt.HDF5Dataset(path, "x", **options)]


def write_unclosed(path, swmr=False, **options):
    """Leave the bytes that another process sees while a writer has the file open."""
    with h5py.File("open", "w", **options) as file:
        file["x"] = ROWS
        if swmr:
            file.swmr_mode = True
        file.flush()
        shutil.copy("open", path)


@pytest.mark.parametrize("options", [{}, {"userblock_size": 512}, {"libver": ("v108", "latest")}])
def test_a_file_with_a_writer_is_refused_however_it_is_reached(options):
    write("a")
    join("virtual", "a")
    with h5py.File("link", "w") as file:
        file["x"] = h5py.ExternalLink("a", "x")
    earlier = mt.HDF5Dataset("a", "x")
    write_unclosed("a", **options)
    with open("a") as writer:
        fcntl.flock(writer, fcntl.LOCK_EX)
        for path, stage in ("a", None), ("a", "local"), ("virtual", None), ("link", None):
            with pytest.raises(UsageError, match="/a': another program .* is writing it"):
                mt.HDF5Dataset(path, "x", stage=stage)
        with pytest.raises(UsageError, match="is writing it"):
            earlier[0]


def test_a_writer_is_noticed_without_locks(monkeypatch):
    def flock(*_):
        raise OSError(errno.ENOSYS, "no locks")

    monkeypatch.setattr(fcntl, "flock", flock)
    write_unclosed("a")
    with pytest.raises(UsageError, match="still being written"):
        read("a")
    h5py.File("a", "r+").close()
    assert read("a") == ROWS
    write_unclosed("b", swmr=True, libver="latest")
    with pytest.raises(UsageError, match="is writing it"):
        read("b")


@pytest.mark.parametrize("stage", [None, "local"])
def test_a_writer_in_this_process_gets_a_warning_and_its_rows(stage):
    with h5py.File("a", "w") as file, pytest.warns(UserWarning, match="open for writing"):
        rows = file.create_dataset("x", (4,), "i8", chunks=(2,))
        rows[:] = ROWS
        assert read("a", stage=stage) == ROWS


@pytest.mark.parametrize("chunks, written", [(None, 0), ((500,), 1000), ((1,), 0), ((1,), 9)])
def test_unwritten_storage_is_refused_unless_it_has_a_fill_value(chunks, written):
    with h5py.File("a", "w") as file:
        file.create_dataset("x", (1100,), "i8", chunks=chunks)[:written] = 1
        file.create_dataset("sparse", (1100,), "i8", chunks=chunks, fillvalue=0)[:written] = 1
        file.create_dataset("full", data=range(1100), chunks=chunks)
    assert mt.HDF5Dataset("a", ["sparse", "full"])[-1] == (0, 1099)
    dataset = mt.HDF5Dataset("a", "x")
    assert dataset.__getitems__(range(written)) == [1] * written
    with pytest.raises(UsageError, match="never written.*unwritten_chunks"):
        dataset.__getitems__(range(written + 1))


@pytest.mark.parametrize("options", [{}, {"compression": "gzip"}])
def test_one_unwritten_chunk_among_many_is_told_from_written_zeros(options):
    with h5py.File("a", "w") as file:
        array = file.create_dataset("x", (1200, 4), "f4", chunks=(2, 2), **options)
        array[:600] = array[602:] = 0
        array[600:602, :2] = 1
    dataset = mt.HDF5Dataset("a", "x")
    assert not any(dataset[row].any() for row in (0, 599, 602, 1199))
    for each, index in (dataset, 601), (mt.HDF5Dataset("a", "x", sample_per_file=True), 0):
        with pytest.raises(UsageError, match=r"chunk at \[600, 2\]"):
            each[index]


def test_a_worker_that_gets_a_pickle_knows_what_the_rank_allows(monkeypatch):
    write("a", None, shape=(4,), dtype="i8")
    dataset = mt.HDF5Dataset("a", "x")
    with monkeypatch.context() as rank:
        rank.setattr(refusals, "_allowed", {"unwritten_chunks"})
        assert dataset[0] == 0
        pickled = pickle.dumps(dataset)
    assert pickle.loads(pickled)[0] == 0


def test_a_short_or_missing_raw_file_is_refused():
    write("a", external=[("first", 0, 16), ("second", 8, 99), ("spare", 0, h5py.h5f.UNLIMITED)])
    assert read("a") == ROWS
    os.truncate("second", 23)
    with pytest.raises(UsageError, match="needs 24 bytes of .*second"):
        read("a")
    os.remove("first")
    with pytest.raises(UsageError, match="needs 16 bytes of .*first"):
        read("a")


@pytest.mark.parametrize("taken, rows", [(None, ROWS), (slice(2, 6), [9, 9, *ROWS])])
def test_sources_are_followed_through_links_and_virtual_datasets(taken, rows):
    os.mkdir("data")
    write("data/5%b", rows)
    join("data/inner", "5%%b", taken)
    join("data/outer", "inner")
    os.symlink("data/outer", "link")
    assert read("link") == ROWS
    write("data/5%b", rows[:-1])
    with pytest.raises(UsageError, match="5%b' has shape .* shorter"):
        read("link")
    os.remove("data/5%b")
    with pytest.raises(UsageError, match="5%b': No such file"):
        read("link")
    join("data/5%b", "outer")
    with pytest.raises(UsageError, match="its own source"):
        read("link")


def test_unmapped_rows_and_packed_sources_are_refused():
    write("a")
    join("sparse", "a", length=5, fillvalue=-1)
    join("gap", "a", length=5)
    assert read("sparse") == [*ROWS, -1]
    with pytest.raises(UsageError, match="never written"):
        read("gap")
    with h5py.File("a", "r+") as file:
        file["x"].attrs["scale_factor"] = 2
    with pytest.raises(UsageError, match="scale_factor.*give the source files"):
        read("sparse", decode=True)


def test_numbered_sources_are_checked():
    space = h5py.h5s.create_simple((0,), (h5py.h5s.UNLIMITED,))
    plist = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    for start, name in (0, b"a%b"), (4, b"b%b"):
        space.select_hyperslab((start,), (h5py.h5s.UNLIMITED,), (8,), (4,))
        plist.set_virtual(space, name, b"x", h5py.h5s.create_simple((4,)))
    with h5py.File("virtual", "w") as file:
        h5py.h5d.create(file.id, b"x", h5py.h5t.NATIVE_INT64, space, plist)
    for name in "a0", "b0", "a1":
        write(name)
    assert read("virtual") == 3 * ROWS
    os.remove("b0")
    with pytest.raises(UsageError, match="b0': No such file"):
        read("virtual")
