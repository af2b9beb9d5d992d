"""Checksums and copies of many bytes, and how they get into a file; the oracle is zlib."""

import ctypes
import gc
import os
import random
import zlib

import pytest
import torch
from patience import Clock

from mpitrain.checkpoint.format import bulk
from mpitrain.checkpoint.format.dtypes import NAN_ABOVE
from mpitrain.checkpoint.reading import crew
from mpitrain.checkpoint.storage import files
from mpitrain.checkpoint.writing import output

MIB = 1 << 20


@pytest.fixture(params=["native", "zlib"])
def by(request, monkeypatch):
    """Both ways to do it: a claim about one is a claim about the other."""
    if request.param == "zlib":
        monkeypatch.setattr(bulk, "native", lambda: None)
    elif bulk.native() is None:
        pytest.skip("the native part is not built: make native")
    return request.param


def expected(data, block):
    return [zlib.crc32(data[at : at + block]) for at in range(0, len(data), block)]


def ways():
    """Return crc32(data, start) of each way this processor has, the plain one first."""
    library = bulk.native()
    if library is None:
        pytest.skip("the native part is not built: make native")
    one = library.mt_crc32_by
    one.restype = ctypes.c_uint32
    one.argtypes = [ctypes.c_int64, ctypes.c_uint32, ctypes.c_void_p, ctypes.c_int64]
    library.mt_crc32_ways.restype = ctypes.c_int64
    return [
        lambda data, start=0, number=number: (
            one(number, start, bulk.address(data), len(data)) if len(data) else start
        )
        for number in range(library.mt_crc32_ways())
    ]


def test_every_way_is_zlibs_for_every_length_at_any_alignment():
    room = memoryview(bytearray(random.Random(1).randbytes(4200)))
    for crc in ways():
        for length in range(4097):
            data = room[length % 67 : length % 67 + length]
            assert crc(data, 77 * length) == zlib.crc32(data, 77 * length)


def test_every_way_is_zlibs_at_every_alignment():
    room = memoryview(bytearray(random.Random(2).randbytes(3000)))
    for crc in ways():
        for at in range(256):
            assert crc(room[at : at + 2000 + at]) == zlib.crc32(room[at : at + 2000 + at])


@pytest.mark.long
def test_every_way_is_zlibs_for_many_bytes():
    chance = random.Random(3)
    for _ in range(20):
        data = memoryview(bytearray(chance.randbytes(chance.randrange(1 << 16, 9 * MIB))))
        for crc in ways():
            assert crc(data) == zlib.crc32(data)


def test_a_checksum_sees_every_bit_of_a_block():
    data = bytearray(random.Random(4).randbytes(1000))
    whole = bulk.sums(data, 1000)
    for bit in range(8000):
        data[bit // 8] ^= 1 << bit % 8
        assert bulk.sums(data, 1000) != whole
        data[bit // 8] ^= 1 << bit % 8


@pytest.mark.parametrize("length", [0, 1, 511, 512, 513, 70000, 3 * MIB + 5])
@pytest.mark.parametrize("block", [256, 1000, MIB])
def test_blocks_are_summed_each_for_itself_and_copied(by, length, block):
    data = random.Random(length).randbytes(length)
    into = memoryview(bytearray(b"\xaa" * (length + 1)))
    assert bulk.sums(bytearray(data), block) == expected(data, block)
    assert bulk.sums(data, block) == expected(data, block)  # of read-only bytes too
    assert bulk.sums(bytearray(data), block, into) == expected(data, block)
    assert into.tobytes() == data + b"\xaa"


@pytest.mark.parametrize(
    "offset, length, block",
    [(0, 0, 256), (3, 1, 256), (5, 3 * MIB + 7, MIB), (0, 1 << 18, 1 << 18), (9, 70001, 1000)],
)
def test_a_part_of_a_file_is_summed_as_it_is_read(by, tmp_path, offset, length, block):
    data = random.Random(length).randbytes(length)
    path = tmp_path / "file"
    path.write_bytes(b"x" * offset + data)
    with open(path, "rb") as file:
        assert bulk.sums_of_file(file.fileno(), offset, length, block) == expected(data, block)
        with pytest.raises(EOFError, match=f"before byte {offset + length + 1}"):
            bulk.sums_of_file(file.fileno(), offset, length + 1, block)


def test_a_file_that_cannot_be_read_is_an_error(by, tmp_path):
    descriptor = os.open(tmp_path, os.O_RDONLY)
    try:
        with pytest.raises(OSError, match="directory"):
            bulk.sums_of_file(descriptor, 0, 10, 10)
    finally:
        os.close(descriptor)


def test_a_copy_is_exact_at_any_length_and_alignment(by):
    source = memoryview(bytearray(random.Random(5).randbytes(700)))
    for length in [*range(200), 500]:
        for at in (0, 1, 15, 63, 64):
            target = bytearray(b"\xaa" * 800)
            bulk.copy(memoryview(target)[at : at + length], source[7 : 7 + length])
            assert target == b"\xaa" * at + source[7 : 7 + length] + b"\xaa" * (800 - at - length)


@pytest.mark.parametrize("name", NAN_ABOVE)
def test_nan_is_found_where_torch_finds_it(by, tmp_path, name):
    dtype, chance = getattr(torch, name), torch.Generator().manual_seed(1)
    raw = torch.randint(256, (1 << 15,), dtype=torch.uint8, generator=chance)
    is_nan = raw.view(dtype).isnan()
    if dtype.itemsize > 1:  # random bytes hardly hold these
        special = torch.tensor([torch.inf, -torch.inf, torch.nan, -torch.nan]).to(dtype)
        raw = torch.cat([special.view(torch.uint8), raw])
        is_nan = raw.view(dtype).isnan()
    elements = raw.view(-1, dtype.itemsize)
    numbers, nans = elements[~is_nan][:301], elements[is_nan]

    def found(data):
        data, probes = bytearray(data.numpy()), [bulk.NanProbe(name) for _ in range(3)]
        (tmp_path / "file").write_bytes(data)
        with open(tmp_path / "file", "rb") as file:
            bulk.sums_of_file(file.fileno(), 0, len(data), 1024, probes[0])
        assert bulk.sums(data, 1024, probe=probes[1]) == expected(data, 1024)
        probes[2].scan(data)
        return {probe.found for probe in probes}

    assert found(elements[~is_nan]) == {False}
    for number, place in enumerate((0, 1, 7, 130, 299, 300)):
        data = numbers.clone()
        data[place] = nans[number % len(nans)]
        assert found(data) == {True}


# ---- output --------------------------------------------------------------------------------------

RUNS = [(0, 4096), (4096, 100), (8192, 3 * 8 * MIB + 4096 + 17), (40 * MIB + 1, 70000)]


def written(path, runs=RUNS, block=MIB, flaw=lambda data: data):
    """Write random runs; return (the checksums, what the file should hold, what it holds)."""
    chance, whole, data = random.Random(6), bytearray(41 * MIB), []
    for offset, length in runs:
        data.append((offset, memoryview(bytearray(chance.randbytes(length)))))
        whole[offset : offset + length] = data[-1][1]
    path.write_bytes(bytes(len(whole)))
    found = output.write_runs(
        str(path),
        ((at, flaw(bytes_), bulk.NO_PROBE) for at, bytes_ in data),
        sum(length for _, length in runs),
        block,
    )
    return found, [crc for _, each in data for crc in expected(each, block)], whole


def open_plain(path):
    return os.open(path, os.O_WRONLY)


def unwilling(path):
    """Return a descriptor that takes no write: EBADF, made EINVAL by `refusing`."""
    return os.open(path, os.O_RDONLY)


@pytest.mark.long
@pytest.mark.few(4)
@pytest.mark.parametrize("direct", [None, open_plain, "here"])
def test_every_byte_lands_in_its_place_by_each_way(by, tmp_path, monkeypatch, direct):
    if direct != "here":
        monkeypatch.setattr(files, "open_direct", direct or (lambda path: None))
    found, wanted, whole = written(tmp_path / "file")
    assert found == wanted
    assert (tmp_path / "file").read_bytes() == whole


@pytest.mark.parametrize("kind", ["ext4", "lustre"])
def test_lustre_is_not_taken_for_a_local_disk(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(files.filesystem, "mount_type", lambda path: kind)
    with monkeypatch.context() as patch:
        patch.setattr(os, "major", lambda device: 3953)
        patch.setattr(os, "open", lambda path, flags: "direct")
        assert files.open_direct(tmp_path) == (None if kind == "lustre" else "direct")


@pytest.mark.long
def test_what_the_file_system_refuses_to_write_directly_goes_through_the_cache(
    tmp_path, monkeypatch
):
    real = files.write_at

    def refusing(descriptor, data, offset):
        try:
            real(descriptor, data, offset)
        except OSError as error:
            error.errno = 22
            raise

    monkeypatch.setattr(files, "open_direct", unwilling)
    monkeypatch.setattr(files, "write_at", refusing)
    found, wanted, whole = written(tmp_path / "file")
    assert found == wanted
    assert (tmp_path / "file").read_bytes() == whole


@pytest.mark.long
def test_direct_writes_are_whole_pages_at_whole_pages_from_whole_pages(tmp_path, monkeypatch):
    opened, seen = [], []

    def open_it(path):
        opened.append(open_plain(path))
        return opened[-1]

    real = files.write_at
    monkeypatch.setattr(files, "open_direct", open_it)
    monkeypatch.setattr(
        files,
        "write_at",
        lambda descriptor, data, offset: (
            seen.append((descriptor, bulk.address(data), len(data), offset)) if len(data) else None,
            real(descriptor, data, offset),
        ),
    )
    written(tmp_path / "file")
    direct = [rest for descriptor, *rest in seen if descriptor == opened[0]]
    assert sum(length for _, length, _ in direct) == 4096 + 3 * 8 * MIB + 4096
    assert all(number % 4096 == 0 for each in direct for number in each)


@pytest.mark.long
@pytest.mark.parametrize("slow", ["direct", "cached"])
def test_many_bytes_go_the_way_that_is_faster_here(tmp_path, monkeypatch, slow):
    opened, seen, real, clock = [], [], files.write_at, Clock()

    def open_it(path):
        opened.append(open_plain(path))
        return opened[-1]

    def timed(descriptor, data, offset):
        way = "direct" if descriptor in opened else "cached"
        seen.append(way)
        clock.sleep(0.02 if way == slow else 0.002)
        real(descriptor, data, offset)

    monkeypatch.setattr(output, "PIECE", MIB)
    monkeypatch.setattr(output, "MANY", MIB)
    monkeypatch.setattr(output, "time", clock)
    monkeypatch.setattr(files, "open_direct", open_it)
    monkeypatch.setattr(files, "write_at", timed)
    found, wanted, whole = written(tmp_path / "file", [(0, 20 * MIB)])
    assert found == wanted and (tmp_path / "file").read_bytes() == whole
    assert seen.count(slow) == output.TRIED


@pytest.mark.long
@pytest.mark.parametrize("at", [0, 2, 3])
def test_the_first_error_is_raised_and_nothing_stays_open(tmp_path, monkeypatch, at):
    monkeypatch.setattr(files, "open_direct", open_plain)
    real, calls = files.write_at, []

    def broken(descriptor, data, offset):
        calls.append(offset)
        if len(calls) > at:
            raise OSError(28, "No space left on device")
        real(descriptor, data, offset)

    monkeypatch.setattr(files, "write_at", broken)
    gc.collect()  # which closes files of earlier tests
    before = len(os.listdir("/proc/self/fd"))
    with pytest.raises(OSError, match="No space"):
        written(tmp_path / "file")
    assert len(os.listdir("/proc/self/fd")) == before


# ---- crew ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("threads", [1, 2, 4])
def test_every_item_is_worked_on_once(threads):
    done = []
    crew.share(range(1000), done.append, threads)
    assert sorted(done) == list(range(1000))


@pytest.mark.parametrize("threads", [1, 3])
def test_an_error_of_work_or_of_the_items_ends_the_work(threads):
    def items():
        yield from range(10)
        raise KeyError("items")

    with pytest.raises(KeyError, match="items"):
        crew.share(items(), lambda item: None, threads)
    done = []

    def work(item):
        done.append(item)
        raise ValueError(item)

    with pytest.raises(ValueError, match=r"\d"):
        crew.share(range(1000), work, threads)
    assert len(done) <= threads


def test_ranks_of_one_node_share_its_cores(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)))
    assert [crew.spare(ranks) for ranks in (1, 2, 3, 8, 100)] == [4, 4, 2, 1, 1]
