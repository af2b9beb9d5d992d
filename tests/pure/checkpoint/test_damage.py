"""Damaged and made-up files: a clear error, never a crash, never a wrong number.

A short list; `make torture` has the long ones.
"""

import json
import os
import random
import resource
import shutil

import h5py
import numpy
import pytest
import torch
from checkpoint_damage import content, flips, parts, parts_of, reseal, sample
from checkpoint_ranks import together

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.reading import opening
from mpitrain.errors import CheckpointError, Damaged, Unreadable


@pytest.fixture
def lister(shared_lister):
    shared_lister.crashes = 0
    return shared_lister


@pytest.fixture(scope="module")
def sound(tmp_path_factory):
    """Return the path of a sound checkpoint; copy it before you change it."""
    return sample(tmp_path_factory.mktemp("sound"))


@pytest.mark.parametrize("mode", ["shared", "sharded"])
@pytest.mark.long
def test_a_flipped_bit_anywhere_is_detected_or_changes_nothing(tmp_path, lister, mode):
    whole = sample(tmp_path, mode)
    files = parts_of(whole)
    chance = random.Random(7)
    sizes = [os.path.getsize(path) for path in files]
    chosen = chance.choices(range(len(files)), sizes, k=80)
    bits = [(files[k], chance.randrange(sizes[k]), chance.randrange(8)) for k in chosen]
    detected, _, missed = flips(whole, bits, lister)
    assert missed == []
    assert detected > 40


@pytest.mark.long
def test_every_bit_of_what_is_read_is_covered(tmp_path, lister):
    whole = sample(tmp_path)
    places = []
    with h5py.File(whole, "r") as file:
        file.visititems(
            lambda _, o: (
                places.append((o.id.get_offset(), o.nbytes))
                if isinstance(o, h5py.Dataset)
                else None
            )
        )
    bits = [
        (whole, at, bit)
        for offset, nbytes in places
        for at, bit in ((offset, 0), (offset + nbytes - 1, 7))
    ]
    assert flips(whole, bits, lister) == (len(bits), 0, [])


def test_a_file_cut_short_anywhere_is_damaged(tmp_path, sound, lister):
    path = shutil.copy(sound, tmp_path)
    size = os.path.getsize(path)
    for length in [*range(0, size, size // 40), size - 1]:
        shutil.copy(sound, path)
        os.truncate(path, length)
        with pytest.raises(Damaged):
            content(path, lister)


def change(path, act):
    """Let act(file) change the HDF5 file, then give it right checksums again if it still can be."""
    with h5py.File(path, "r+", locking=False) as file:
        act(file)


def replaced(name, make):
    """Return a change: dataset `name` is removed, and make(file, name, old value) called."""

    def act(file):
        old, kind = file[name][()], bytes(file[name].attrs["dtype"])
        del file[name]
        make(file, name, old)
        if name in file and isinstance(file.get(name, getlink=True), h5py.HardLink):
            file[name].attrs["dtype"] = numpy.bytes_(kind)

    return act


REAL = opening.Lister  # before quick_listing puts another in its place
WEIGHT = "model/0.weight"
HOSTILE = {
    "an external link": replaced(
        WEIGHT, lambda f, n, o: f.__setitem__(n, h5py.ExternalLink("/etc/passwd", "/x"))
    ),
    "a soft link to nowhere": replaced(
        WEIGHT, lambda f, n, o: f.__setitem__(n, h5py.SoftLink("/nowhere"))
    ),
    "a soft link to itself": replaced(
        WEIGHT, lambda f, n, o: f.__setitem__(n, h5py.SoftLink("/" + WEIGHT))
    ),
    "a group": replaced(WEIGHT, lambda f, n, o: f.create_group(n)),
    "external storage": replaced(
        WEIGHT,
        lambda f, n, o: f.create_dataset(
            n, o.shape, o.dtype, external=[("/etc/passwd", 0, o.nbytes)]
        ),
    ),
    "a virtual dataset": replaced(
        WEIGHT, lambda f, n, o: f.create_virtual_dataset(n, h5py.VirtualLayout(o.shape, o.dtype))
    ),
    "chunks and a filter": replaced(
        WEIGHT, lambda f, n, o: f.create_dataset(n, data=o, chunks=True, compression="gzip")
    ),
    "a compact dataset": replaced(
        WEIGHT,
        lambda f, n, o: h5py.h5d.create(
            f.id, n.encode(), h5py.h5t.IEEE_F32LE, h5py.h5s.create_simple(o.shape), compact()
        ),
    ),
    "another shape": replaced(WEIGHT, lambda f, n, o: f.create_dataset(n, data=o.reshape(-1))),
    "another type": replaced(WEIGHT, lambda f, n, o: f.create_dataset(n, data=o.view(numpy.int32))),
    "a huge shape": replaced(
        WEIGHT, lambda f, n, o: f.create_dataset(n, (1 << 40,), "f4", fillvalue=None)
    ),
    "text of variable length": replaced(
        "documents/model", lambda f, n, o: f.create_dataset(n, data="{}")
    ),
    "object references": replaced(
        WEIGHT, lambda f, n, o: f.create_dataset(n, data=numpy.full(o.shape, f.ref, h5py.ref_dtype))
    ),
    "no dtype attribute": lambda f: f[WEIGHT].attrs.__delitem__("dtype"),
    "another dtype attribute": lambda f: f[WEIGHT].attrs.__setitem__(
        "dtype", numpy.bytes_("int32")
    ),
    "no step": lambda f: f.attrs.__delitem__("step"),
    "text for a step": lambda f: f.attrs.__setitem__("step", "three"),
    "another format": lambda f: f.attrs.__setitem__("format", numpy.bytes_("other")),
    "an array for a format": lambda f: f.attrs.__setitem__("format", numpy.zeros(5)),
    "blocks of 0 bytes": lambda f: f.attrs.__setitem__("block_bytes", 0),
    "blocks of -1 bytes": lambda f: f.attrs.__setitem__("block_bytes", -1),
    "a million million shards": lambda f: f.attrs.__setitem__("shards", 10**12),
    "no integrity": lambda f: f.__delitem__("integrity"),
    "no table": lambda f: f["integrity"].__delitem__("tensors"),
    "a compressed table": lambda f: table(f, chunks=True, compression="gzip"),
    "a table of everything": lambda f: table(f, nbytes=1 << 62),
    "an empty table": lambda f: table(f, rows=0),
    "rows that do not divide": lambda f: table(f, row_nbytes=7),
    "rows of no bytes": lambda f: table(f, row_nbytes=0),
    "blocks beyond the checksums": lambda f: table(f, first_block=1 << 50),
    "paths out of the file": lambda f: table(f, path=b"../../etc/passwd"),
    "a table without columns": lambda f: (
        f["integrity"].__delitem__("tensors"),
        f["integrity"].create_dataset("tensors", data=[1, 2]),
    ),
    "a checksum table of floats": lambda f: (
        f["integrity"].__delitem__("crc32"),
        f["integrity"].create_dataset("crc32", data=numpy.zeros(5)),
    ),
}


def compact():
    plist = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    plist.set_layout(h5py.h5d.COMPACT)
    return plist


def table(file, rows=None, chunks=None, compression=None, **columns):
    """Put another /integrity/tensors in place, its columns overwritten."""
    old = file["integrity/tensors"][:rows]
    for name, value in columns.items():
        old[name] = value
    del file["integrity/tensors"]
    file.create_dataset("integrity/tensors", data=old, chunks=chunks, compression=compression)


@pytest.mark.long
@pytest.mark.parametrize("what", HOSTILE)
def test_a_made_up_file_is_damaged_in_one_line(tmp_path, sound, lister, what):
    path = shutil.copy(sound, tmp_path)
    change(path, HOSTILE[what])
    try:
        reseal(path)  # so that only what it says of itself can give it away
    except CheckpointError, ValueError, IndexError, MemoryError, OverflowError:
        pass
    if what == "an empty table":
        assert content(path, lister)[3] == {}  # sound, and fits nothing
        return
    with pytest.raises(Damaged) as error:
        content(path, lister)
    assert "\n" not in str(error.value)
    assert lister.crashes == 0


DOCUMENTS = {
    "model": [
        b"",
        b"[]",
        b"5",
        b"{}",
        b'{"0.weight": 5}',
        b'{"0.weight": {"$tensor": "/x"}}',
        b"\xff\xfe",
        b"[" * 5000,
        b'{"0.weight": {"$tensor": ["a"]}}',
    ],
    "optimizer": [
        b"{}",
        b"[]",
        b"null",
        b'{"class": "AdamW", "groups": 5, "state": {}}',
        b'{"class": "AdamW", "groups": [{}, {}], "state": {}}',
        b'{"class": "AdamW", "groups": [{"params": 3}], "state": {"x": {}}}',
        b'{"class": "AdamW", "groups": {"$dict": [[1]]}, "state": {}}',
    ],
    "extra": [
        b"[]",
        b"5",
        b'{"x": {"$exec": "import os"}}',
        b'{"x": {"$bytes": "***"}}',
        b'{"x": {"$float": "one"}}',
        b'{"x": {"$dtype": "load"}}',
        b'{"x": {"$array": "/documents/extra"}}',
        b'{"x": {"$counter": [[[], 1]]}}',
        b'{"$dict": [[{"$tuple": [[]]}, 1]]}',
        b'{"x":' * 3000 + b"1" + b"}" * 3000,
    ],
}


@pytest.mark.long
@pytest.mark.parametrize("part", DOCUMENTS)
def test_documents_that_make_no_sense_are_refused_before_anything_changes(tmp_path, sound, part):
    for number, text in enumerate(DOCUMENTS[part]):
        folder = tmp_path / str(number)
        folder.mkdir()
        path = shutil.copy(sound, folder)
        with h5py.File(path, "r") as file:
            offset, size = (
                file[f"documents/{part}"].id.get_offset(),
                file[f"documents/{part}"].dtype.itemsize,
            )
        text = text[:size] if len(text) > size else text
        with open(path, "r+b") as file:
            file.seek(offset)
            file.write(text + b" " * (size - len(text)))
        reseal(path)
        run = parts(seed=2)
        before = [value.clone() for value in run["model"].state_dict().values()]
        with pytest.raises(CheckpointError) as error:
            together(
                1, lambda comm, folder=folder, run=run: Checkpoints(folder, comm=comm).load(**run)
            )
        assert "\n" not in str(error.value), text
        assert all(map(torch.equal, before, run["model"].state_dict().values()))


def test_generators_that_would_read_beyond_their_memory_are_refused(tmp_path, sound):
    path = shutil.copy(sound, tmp_path)
    with h5py.File(path, "r") as file:
        offset = file["rng/numpy"].id.get_offset()
    with open(path, "r+b") as file:
        file.seek(offset + 4 * 624)
        file.write((10**6).to_bytes(4, "little"))
    reseal(path)
    state = numpy.random.get_state()[1].tobytes()
    with pytest.raises(Damaged, match="word 1000000 of 624"):
        together(1, lambda comm: Checkpoints(tmp_path, comm=comm).load(**parts()))
    assert numpy.random.get_state()[1].tobytes() == state


def test_a_file_that_lies_about_its_step_is_damaged(tmp_path, sound):
    shutil.copy(sound, tmp_path / "step-00000009.h5")
    with pytest.raises(Damaged, match="its contents are those of step 3"):
        together(1, lambda comm: Checkpoints(tmp_path, comm=comm).load(**parts()))


@pytest.mark.parametrize(
    "code, words",
    [
        ("import os; os.abort()", "ended with -6"),
        ("while True: pass", "took more than"),
        ("x = bytearray(1 << 40)", "MemoryError"),
    ],
)
@pytest.mark.long
def test_a_library_that_crashes_runs_away_or_eats_memory_is_only_damage(
    tmp_path, sound, monkeypatch, code, words
):
    """libhdf5 is stood for by a module that misbehaves when the listing process opens a file."""
    (tmp_path / "h5py.py").write_text(f"def File(*_, **__):\n    {code}")
    if "while" in code:
        monkeypatch.setattr(opening, "SECONDS", 3)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(Damaged, match=words):
        opening.open_index(sound, REAL())
    used = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss
    assert used < opening.MEMORY // 1024 + (1 << 20)


@pytest.mark.parametrize(
    "code",
    [
        "raise ImportError",
        "import os\ndef File(*_, **__): os.kill(os.getpid(), 9)",
        "def File(*_, **__): raise KeyError('file read failed: errno = 5, error message')",
    ],
)
def test_a_listing_that_fails_whatever_the_file_is_no_damage(tmp_path, sound, monkeypatch, code):
    (tmp_path / "h5py.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(Unreadable):
        opening.open_index(sound, REAL())


@pytest.mark.parametrize("name", [WEIGHT, "model", "integrity", "integrity/seal"])
@pytest.mark.parametrize("target", ["checkpoint", "fifo", "soft"])
def test_no_link_is_followed(tmp_path, sound, name, target):
    path = shutil.copy(sound, tmp_path)
    os.mkfifo(tmp_path / "fifo")
    with h5py.File(path, "r+") as file:
        file.move(name, "moved")
        file[name] = (
            h5py.SoftLink("/moved")
            if target == "soft"
            else h5py.ExternalLink(sound if target == "checkpoint" else tmp_path / "fifo", name)
        )
    with pytest.raises(Damaged, match=f"/{name} is a soft or external link"):
        opening.open_index(path)


@pytest.mark.long
@pytest.mark.parametrize("changed", [False, True])
def test_a_listing_begun_early_is_used_unless_the_file_has_changed_since(
    tmp_path, monkeypatch, changed
):
    path, other = sample(tmp_path / "a", size=2), sample(tmp_path / "b", size=3)
    begun, start = [], REAL._start
    monkeypatch.setattr(REAL, "_start", lambda *arguments: (begun.append(1), start(*arguments)))
    lister = REAL()
    lister.start(path)
    if changed:
        os.replace(other, path)
    assert opening.open_index(path, lister).world_size == (3 if changed else 2)
    assert len(begun) == (2 if changed else 1)


def test_a_listing_of_another_file_is_not_taken_for_it(tmp_path):
    lister = REAL()
    lister.start(sample(tmp_path / "a", size=2))
    assert opening.open_index(sample(tmp_path / "b", size=3), lister).world_size == 3


def test_the_sample_has_documents_for_every_case(sound):
    with h5py.File(sound, "r") as file:
        assert set(DOCUMENTS) < set(file["documents"])
        assert json.loads(file["documents/extra"][()])
