"""HDF5Dataset returns the arrays that were written, or says what is wrong with the file."""

import fcntl
import os
import pickle
import random
import signal
import sys
import threading
from unittest.mock import Mock

import h5py
import numpy
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Subset, default_collate

import mpitrain as mt
from mpitrain.comm import threaded
from mpitrain.data import Seeded, hdf5, hdf5_files
from mpitrain.errors import UsageError

X = numpy.arange(20 * 6 * 5, dtype=numpy.int32).reshape(20, 6, 5)
INDICES = [19, 3, 4, 5, 3, 0, -1, 12]


def write(path, options=None, **arrays):
    with h5py.File(path, "w") as file:
        for key, array in arrays.items():
            file.create_dataset(key, data=array, **options or {})
    return path


def write_parts(folder, lengths):
    """Write X and its row numbers in parts; return the pattern."""
    ends = numpy.cumsum(lengths)
    for number, (start, end) in enumerate(zip(ends - lengths, ends, strict=True)):
        write(folder / f"{number:02}.h5", x=X[start:end], y=numpy.arange(start, end))
    return folder / "*.h5"


def batch(dataset, indices=INDICES):
    return default_collate(dataset.__getitems__(indices))


def descriptors(folder):
    links = [os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd")]
    return sorted(os.path.basename(link) for link in links if link.startswith(f"{folder}/"))


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"chunks": (3, 6, 5)},
        {"chunks": (7, 4, 2)},
        {"chunks": (7, 4, 2), "compression": "gzip", "shuffle": True, "fletcher32": True},
        {"chunks": (32, 6, 5), "maxshape": (None, 6, 5), "compression": "lzf"},
    ],
)
def test_every_storage_gives_the_rows_in_the_order_asked_for(tmp_path, options):
    dataset = mt.HDF5Dataset(write(tmp_path / "a.h5", options, x=X), "x")
    assert numpy.array_equal(batch(dataset), X[INDICES])
    assert numpy.array_equal(torch.stack(list(dataset)), X)
    assert dataset.chunks == [(20, options.get("chunks", [1])[0])]


@pytest.mark.parametrize("dtype", ["?", "u1", ">u2", "u8", ">i8", "f2", ">f4", "c8"])
def test_numbers_keep_their_dtype(tmp_path, dtype):
    x = (X % 7).astype(dtype)
    dataset = mt.HDF5Dataset(write(tmp_path / "a.h5", x=x, y=x[:, 0, 0]), ["x", "y"])
    for found, expected in zip(batch(dataset), (x, x[:, 0, 0]), strict=True):
        assert found.numpy().dtype.name == x.dtype.name
        assert numpy.array_equal(found.numpy(), expected[INDICES])


@pytest.mark.parametrize("order", "<>")
def test_strings_records_and_variable_lengths(tmp_path, order):
    fields = [("flag", "u1"), ("at", f"{order}f8", 2), ("name", h5py.string_dtype())]
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["text"], file["fixed"] = ["é", ""], numpy.array([[b"a", b"bc"], [b"d", b""]])
        file["record"] = numpy.array([(1, (2, 3), "p"), (4, (5, 6), "q")], fields)
        file["opaque"] = numpy.array([b"a\0", b"\0b"], "V2")
        file.create_dataset("tokens", (2,), h5py.vlen_dtype(numpy.dtype("i2")))[0] = [7, 8]
    dataset = mt.HDF5Dataset(tmp_path / "a.h5", ["text", "fixed", "record", "opaque"])
    text, fixed, record, opaque = batch(dataset, [0, 1])
    assert (text, fixed, opaque) == (("é", ""), [("a", "d"), ("bc", "")], (b"a\0", b"\0b"))
    assert record["flag"].tolist() == [1, 4] and record["at"].tolist() == [[2, 3], [5, 6]]
    assert record["name"] == ["p", "q"]
    assert [row.tolist() for row in mt.HDF5Dataset(tmp_path / "a.h5", "tokens")] == [[7, 8], []]


def test_scattered_rows_of_types_that_h5py_converts(tmp_path):
    names, records = [str(n) for n in range(20)], numpy.rec.fromarrays([X[:, 0, 0]], names="a")
    path = write(tmp_path / "a.h5", name=names, record=records, empty=X[:, :0])
    name, record, empty = batch(mt.HDF5Dataset(path, ["name", "record", "empty"]))
    assert list(name) == [names[index] for index in INDICES]
    assert numpy.array_equal(record["a"], X[INDICES, 0, 0]) and empty.shape == (8, 0, 5)


def test_files_are_joined_in_order_and_may_be_empty(tmp_path, monkeypatch):
    write_parts(tmp_path, [0, 4, 0, 1, 15, 0])
    write(tmp_path / "06.h5", x=[], y=[])
    monkeypatch.chdir(tmp_path)
    dataset = mt.HDF5Dataset("*.h5", ["x", "y"])
    listed = mt.HDF5Dataset([tmp_path / "04.h5", "0[13].h5"], "y")
    literal = mt.HDF5Dataset(write(tmp_path / "0[13].h5", y=[99]), ["y"])
    monkeypatch.chdir("/")
    assert numpy.array_equal(batch(dataset)[0], X[INDICES])
    assert [int(y) for y in listed] == [*range(5, 20), *range(5)]
    assert list(literal) == [(99,)]


@pytest.mark.parametrize("chunks, reads", [(None, 3 + 1), ((4,), 300 + 1)])
def test_a_batch_takes_few_reads(tmp_path, monkeypatch, chunks, reads):
    dataset = mt.HDF5Dataset(write(tmp_path / "a.h5", {"chunks": chunks}, y=range(900)), "y")
    indices = [index for index in range(899, -1, -1) if index % 3] + [899]
    spy = Mock(wraps=hdf5_files._read_piece)
    monkeypatch.setattr(hdf5_files, "_read_piece", spy)
    assert batch(dataset, indices).tolist() == indices
    assert spy.call_count == reads  # of 256 rows or of adjacent ones; 899 is read twice


def test_a_transform_may_change_a_repeated_sample_in_place(tmp_path):
    dataset = mt.HDF5Dataset(write(tmp_path / "a.h5", x=X), "x", lambda x: x.add_(1))
    assert numpy.array_equal(batch(dataset), X[INDICES] + 1)


def test_a_loader_calls_the_getitem_of_a_subclass(tmp_path):
    class Shifted(mt.HDF5Dataset):
        def __getitem__(self, index):
            return super().__getitem__(index) + 10

    class Batched(Shifted):
        def __getitems__(self, indices):
            return [value + 10 for value in super().__getitems__(indices)]

    path = write(tmp_path / "a.h5", y=range(3))
    for kind in (Shifted, Batched):
        assert next(iter(DataLoader(kind(path, "y"), 3))).tolist() == [10, 11, 12]


def test_it_works_inside_other_datasets(tmp_path):
    pattern = write_parts(tmp_path, [7, 13])
    plain = mt.HDF5Dataset(pattern, "y")
    joined = Subset(ConcatDataset([plain, Subset(plain, [5, 2])]), [21, 19, 20])
    assert next(iter(DataLoader(joined, 3))).tolist() == [2, 19, 5]
    noisy = Seeded(mt.HDF5Dataset(pattern, "y", lambda y: y + random.random()))
    one, two = (torch.cat(list(DataLoader(noisy, batch_sampler=mt.Sampler(20, n)))) for n in (4, 5))
    assert torch.equal(one, two) and sorted(one.int().tolist()) == list(range(20))


def test_links_virtual_datasets_and_unwritten_chunks(tmp_path, monkeypatch):
    source = write(tmp_path / "source.h5", {"chunks": (4, 6, 5), "compression": "gzip"}, x=X)
    layout = h5py.VirtualLayout(X.shape, X.dtype)
    layout[:] = h5py.VirtualSource("source.h5", "x", X.shape)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["group/external"] = h5py.ExternalLink("source.h5", "x")
        file["soft"] = h5py.SoftLink("/group/external")
        file.create_virtual_dataset("virtual", layout)
        file.create_dataset("sparse", (20,), "i4", chunks=(4,), fillvalue=-1)[3] = 9
    assert mt.HDF5Dataset(tmp_path / "a.h5", "virtual").chunks == [(20, 4)]
    keys = ["group/external", "soft", "virtual", "sparse"]
    *linked, sparse = batch(mt.HDF5Dataset(tmp_path / "a.h5", keys))
    assert all(numpy.array_equal(found, X[INDICES]) for found in linked)
    assert sparse.tolist() == [-1, 9, -1, -1, 9, -1, -1, -1]
    with monkeypatch.context() as patch, pytest.raises(UsageError, match="`ulimit -n` is 1;"):
        patch.setattr("resource.getrlimit", lambda _: (1, 1))
        mt.HDF5Dataset(tmp_path / "a.h5", "virtual")
    source.unlink()
    with pytest.raises(UsageError, match="a source of '/virtual'.*source.h5': No such file"):
        mt.HDF5Dataset(tmp_path / "a.h5", "virtual")
    with pytest.raises(UsageError, match="a broken link to 'x' in 'source.h5'"):
        mt.HDF5Dataset(tmp_path / "a.h5", "group/external")


@pytest.mark.parametrize(
    "keys, message",
    [
        ("image", r"no key 'image'. It has .*'x': int32 \(20, 6, 5\).*'group/y': int64 \(3,\)"),
        ("gr*/y", "keys take no pattern.*ConcatDataset"),
        ("x/y/z", "no key 'x/y/z'"),
        (["x", "group/y"], r"differ in length.*'x': 20, 'group/y': 3}. It has .*'scalar'"),
        ("group", r"'group' is a group, not a dataset. It has .*'group/y': int64 \(3,\)"),
        ("scalar", "'scalar' is a scalar"),
        ("null", "'null' is a scalar"),
        ("references", "another type: it is unsupported reference"),
        ("swapped", "unsupported big-endian variable-length"),
        ("loop", "'loop' is a broken link to '/loop'"),
        ("zstd", "lacks the compression filter 32015.*import hdf5plugin"),
        ([], r"keys=\[\]: give"),
        ({"x": "x"}, "keys=.*: give"),
    ],
)
def test_a_key_without_samples_is_refused_with_the_cause(tmp_path, keys, message):
    path = write(tmp_path / "a.h5", x=X, scalar=1, null=h5py.Empty("f4"))
    with h5py.File(path, "a") as file:
        file["group/y"], file["group/root"], file["loop"] = [1, 2, 3], file, h5py.SoftLink("/loop")
        file.create_dataset("references", (2,), h5py.ref_dtype)
        file.create_dataset("swapped", (2,), h5py.vlen_dtype(numpy.dtype(">i2")))
        zstd = file.create_dataset("zstd", (2,), "u1", compression=32015, allow_unknown_filter=True)
        zstd.id.write_direct_chunk((0,), b"zz")
    with pytest.raises(UsageError, match=message):
        mt.HDF5Dataset(path, keys)
    assert descriptors(tmp_path) == []


def test_quadruple_precision_is_refused_and_listed(tmp_path):
    quad = h5py.h5t.IEEE_F64LE.copy()
    quad.set_size(16)
    quad.set_precision(128)
    quad.set_fields(127, 112, 15, 0, 112)
    quad.set_ebias(16383)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        h5py.h5d.create(file.id, b"x", quad, h5py.h5s.create_simple((2,)))
    for key in "xy":
        with pytest.raises(UsageError, match="It has 'x': unsupported .*128"):
            mt.HDF5Dataset(tmp_path / "a.h5", key)


@pytest.mark.parametrize("code, advice", [(305, "ptrepack"), (400, "HDF5_PLUGIN_PATH")])
def test_a_filter_that_hdf5plugin_lacks_gets_other_advice(tmp_path, monkeypatch, code, advice):
    monkeypatch.setitem(sys.modules, "hdf5plugin", Mock())
    with h5py.File(tmp_path / "a.h5", "w") as file:
        x = file.create_dataset("x", (2,), "u1", compression=code, allow_unknown_filter=True)
        x.id.write_direct_chunk((0,), b"zz")
    with pytest.raises(UsageError, match=advice):
        mt.HDF5Dataset(tmp_path / "a.h5", "x")


@pytest.mark.parametrize("pattern", ["data [v2]/a/*.h5", "data [v2]/[ab]/*", "data [v2]/**/*.h5"])
def test_brackets_in_the_name_of_a_directory_are_no_pattern(tmp_path, pattern):
    (tmp_path / "data [v2]/a").mkdir(parents=True)
    write_parts(tmp_path / "data [v2]/a", [2, 3])
    assert len(mt.HDF5Dataset(tmp_path / pattern, "x")) == 5


def test_the_list_of_contents_is_short(tmp_path):
    path = write(tmp_path / "a.h5", **{f"{number}{'k' * 500}": [1] for number in range(50)})
    with pytest.raises(UsageError, match="and more$") as caught:
        mt.HDF5Dataset(path, "x")
    assert len(str(caught.value)) < 2500


def test_a_bad_file_is_refused_with_the_cause(tmp_path):
    whole = write(tmp_path / "a.h5", x=X).read_bytes()
    for content, message in [
        (b"", "0 bytes"),
        (b"PK\3\4" * 99, "not an HDF5 file; it begins with b'PK"),
        (b"version https://git-lfs.github.com/spec/v1\n", "Git LFS pointer"),
        (whole[:-100], "truncated"),
    ]:
        (tmp_path / "b.h5").write_bytes(content)
        with pytest.raises(UsageError, match=f"b.h5': .*{message}"):
            mt.HDF5Dataset(tmp_path / "*.h5", "x")
    for paths, message in [
        (tmp_path, "it is a directory"),
        (tmp_path / "c.h5", "No such file"),
        (tmp_path / "*.hdf", "no file matches"),
        ([], "give a file name"),
        (None, "give a file name"),
    ]:
        with pytest.raises(UsageError, match=message):
            mt.HDF5Dataset(paths, "x")


@pytest.mark.parametrize("other, name", [(X[:, :2], r"int32 \(2, 5\)"), (X / 2, "float64")])
def test_files_with_different_samples_are_refused(tmp_path, other, name):
    paths = [write(tmp_path / f"{n}.h5", x=x) for n, x in enumerate([X, X.astype(">i4"), other])]
    with pytest.raises(UsageError, match=rf"'x' are int32 \(6, 5\) in .*0.h5' but {name}.*2.h5"):
        mt.HDF5Dataset(paths, "x")


def test_damage_and_changes_are_named_when_reading(tmp_path):
    path = write(tmp_path / "a.h5", {"chunks": (4, 6, 5), "fletcher32": True}, x=X)
    dataset = mt.HDF5Dataset(path, "x")
    path.write_bytes(path.read_bytes().replace(X[9].tobytes(), X[8].tobytes()))
    with pytest.raises(OSError, match=r"x\[9:10\] in '.*a.h5'.*damaged"):
        dataset[9]
    dataset.close()
    os.replace(write(tmp_path / "b.h5", x=X[:5]), path)
    with pytest.raises(OSError, match="changed after .* had 20 samples .* has 5"):
        dataset[0]
    with pytest.raises(IndexError, match="20 is out of range for 20 samples"):
        dataset[20]
    with pytest.raises(TypeError, match="batch_sampler"):
        dataset[[1, 2]]


def test_open_files_and_caches_are_limited_over_all_datasets(tmp_path, monkeypatch):
    options = {"chunks": (4, 6, 5), "compression": "gzip"}
    parts = [mt.HDF5Dataset(write(tmp_path / f"{n}", options, x=X), "x") for n in range(5)]
    assert descriptors(tmp_path) == []
    monkeypatch.setattr(hdf5_files, "MAX_OPEN_FILES", 3)
    for number in (0, 1, 2, 0, 3):
        parts[number][0]
    assert descriptors(tmp_path) == ["0", "2", "3"]
    monkeypatch.setattr(hdf5_files, "MAX_CACHE_NBYTES", X.nbytes)
    parts[4][0]
    assert descriptors(tmp_path) == ["4"]
    parts.clear()
    assert descriptors(tmp_path) == []


def test_chunks_too_large_for_the_cache_are_read_with_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr(hdf5_files, "MAX_CACHE_NBYTES", 1000)
    with pytest.warns(UserWarning, match="a.h5' decodes more than"):
        dataset = mt.HDF5Dataset(write(tmp_path / "a.h5", {"chunks": (20, 2, 2)}, x=X), "x")
    assert numpy.array_equal(batch(dataset), X[INDICES])


def test_a_file_that_the_program_has_open_is_read_and_none_is_locked(tmp_path):
    path = write(tmp_path / "a.h5", x=X)
    with h5py.File(path):
        assert numpy.array_equal(mt.HDF5Dataset(path, "x")[2], X[2])
    with open(path) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        assert numpy.array_equal(mt.HDF5Dataset(path, "x")[2], X[2])


def test_no_handle_crosses_a_fork_or_a_pickle(tmp_path):
    dataset = mt.HDF5Dataset(write(tmp_path / "a.h5", x=X), "x")
    assert numpy.array_equal(dataset[1], pickle.loads(pickle.dumps(dataset))[1])
    assert descriptors(tmp_path) == ["a.h5"]
    if (child := os.fork()) == 0:
        os._exit(len(descriptors(tmp_path)))
    assert os.waitpid(child, 0)[1] == 0
    assert numpy.array_equal(dataset[2], X[2])


@pytest.mark.long
def test_a_child_can_read_after_a_fork_beside_a_thread_that_writes(tmp_path):
    """Older h5py, such as 3.10, does not take its lock for a fork."""

    def save():
        while not stop.is_set():
            with h5py.File(tmp_path / "b.h5", "w", locking=False) as file:
                started.set()
                file.create_dataset("x", data=numpy.arange(10**5), compression="gzip")

    dataset = mt.HDF5Dataset(write(tmp_path / "a.h5", y=range(3)), "y")
    started, stop, codes = threading.Event(), threading.Event(), []
    (thread := threading.Thread(target=save, daemon=True)).start()
    assert started.wait(10)
    while len(codes) < 3 and set(codes) <= {2}:
        if (child := os.fork()) == 0:
            try:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                signal.alarm(5)
                os._exit(int(dataset[2]))
            finally:
                os._exit(1)
        codes.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    stop.set()
    thread.join()
    assert codes == [2, 2, 2]


@pytest.mark.parametrize(
    "method",
    [
        pytest.param("fork", marks=pytest.mark.long),
        pytest.param("spawn", marks=pytest.mark.rare),
        pytest.param("forkserver", marks=pytest.mark.rare),
    ],
)
def test_persistent_workers_read_a_dataset_that_was_used_before(tmp_path, method):
    dataset = mt.HDF5Dataset(write(tmp_path / "a.h5", x=X.astype("u2"), y=range(20)), ["x", "y"])
    dataset[0]
    sampler = mt.Sampler(20, 5)
    options = {"multiprocessing_context": method, "persistent_workers": True, "timeout": 100}
    loader = DataLoader(dataset, batch_sampler=sampler, num_workers=2, **options)
    for _ in sampler.epochs(2):
        x, y = map(torch.cat, zip(*(item for _, item in sampler.batches(loader)), strict=True))
        assert sorted(y.tolist()) == list(range(20)) and numpy.array_equal(x.numpy(), X[y])


def test_comm_may_be_a_process_group(tmp_path):
    dist = torch.distributed
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        dataset = mt.HDF5Dataset(write_parts(tmp_path, [2, 3]), "y", comm=dist.group.WORLD)
    finally:
        dist.destroy_process_group()
    assert list(map(int, dataset)) == list(range(5))


def test_with_comm_each_file_is_opened_once_and_all_ranks_raise(tmp_path, monkeypatch):
    pattern, opened = write_parts(tmp_path, [2, 3, 4, 5, 6]), []

    def counted(path, *args):
        opened.append(path)
        return hdf5_files.open_file(path, *args)

    def refused(paths, comm):
        with pytest.raises(UsageError) as caught:
            mt.HDF5Dataset(paths, "y", comm=comm)
        return str(caught.value)

    monkeypatch.setattr(hdf5, "open_file", counted)
    datasets = threaded.run(3, lambda comm: mt.HDF5Dataset(pattern, "y", comm=comm))
    assert sorted(opened) == sorted(map(str, tmp_path.iterdir()))
    assert all(list(map(int, dataset)) == list(range(20)) for dataset in datasets)
    for text in threaded.run(3, lambda comm: refused(tmp_path / f"0{comm.rank // 2}.h5", comm)):
        assert "rank 2 has other paths" in text
    write(tmp_path / "05.h5", x=X)
    for text in threaded.run(3, lambda comm: refused(pattern, comm)):
        assert text.startswith("rank 2: ") and "05.h5': there is no key 'y'" in text
