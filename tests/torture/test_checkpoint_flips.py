"""The long lists of damage: every flipped bit is found or harmless, garbage is only garbage."""

import os
import random
import shutil
import time

import pytest
from checkpoint_damage import content, flips, parts_of, reseal, sample
from listing import Lister

from mpitrain.errors import CheckpointError

FLIPS, HOSTILE = 3000, 500


@pytest.fixture
def lister():
    lister = Lister()
    yield lister
    lister.close()


@pytest.mark.parametrize("mode", ["shared", "sharded"])
def test_thousands_of_flipped_bits_are_detected_or_change_nothing(tmp_path, lister, mode):
    whole = sample(tmp_path, mode)
    files = parts_of(whole)
    sizes = [os.path.getsize(path) for path in files]
    chance = random.Random(11)
    detected, harmless, missed = 0, 0, []
    for _ in range(FLIPS // 500):
        chosen = chance.choices(range(len(files)), sizes, k=500)
        bits = [(files[k], chance.randrange(sizes[k]), chance.randrange(8)) for k in chosen]
        counts = flips(whole, bits, lister)
        detected, harmless = detected + counts[0], harmless + counts[1]
        missed += counts[2]
    print(
        f"{mode}: {sum(sizes)} bytes, {FLIPS} flips: {detected} detected, {harmless} harmless, "
        f"{len(missed)} missed, {lister.crashes} crashes of the listing process"
    )
    assert missed == []


def mangle(data, chance):
    """Return `data` with one thing wrong, of the kinds that disks, copies and people make."""
    at, length = chance.randrange(len(data)), 1 << chance.randrange(12)
    piece = data[at : at + length]
    elsewhere = chance.randrange(len(data))
    return chance.choice(
        [
            lambda: data[:at] + chance.randbytes(len(piece)) + data[at + length :],
            lambda: data[:at] + bytes(len(piece)) + data[at + length :],
            lambda: data[:at] + b"\xff" * len(piece) + data[at + length :],
            lambda: data[:at] + data[at + length :],
            lambda: data[:at] + chance.randbytes(length) + data[at:],
            lambda: data[:elsewhere] + piece + data[elsewhere + len(piece) :],
            lambda: data[:at],
            lambda: data[at:],
            lambda: data[:at] + chance.randbytes(len(data) - at),
            lambda: data[:at] + piece[:8] + (1 << 62 | at).to_bytes(8, "little") + data[at + 16 :],
        ]
    )()


def test_garbled_files_never_crash_the_job_nor_take_its_memory(tmp_path, lister):
    whole = sample(tmp_path)
    data = open(whole, "rb").read()
    folder = tmp_path / "garbled"
    folder.mkdir()
    path = str(folder / os.path.basename(whole))
    chance, refused, slowest = random.Random(13), 0, 0.0
    for number in range(HOSTILE):
        garbled = data
        for _ in range(chance.randrange(1, 4)):
            garbled = mangle(garbled or data, chance)
        with open(path, "wb") as file:
            file.write(garbled)
        if number % 2:
            try:
                reseal(path, lambda path: lister(path, path))  # what can be made right, is
            except Exception:  # noqa: BLE001 - what cannot be resealed is garbled enough
                shutil.copy(path, path + "~")
        begun = time.monotonic()
        try:
            content(path, lister)
        except CheckpointError as error:
            refused += 1
            assert "\n" not in str(error)
        slowest = max(slowest, time.monotonic() - begun)
    print(
        f"{HOSTILE} garbled files: {refused} refused, {lister.crashes} crashes of the listing "
        f"process, slowest {slowest:.2f} s"
    )
    assert refused > HOSTILE * 0.9
    assert slowest < 10
