"""Damaging checkpoints, and asking what a reader makes of them. Not tests themselves."""

import os
import zlib
from array import array

import torch
from checkpoint_ranks import together

from mpitrain import errors
from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.format import hdf5, layout
from mpitrain.checkpoint.reading import opening
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.reading.verify import verify_blocks


def parts(seed=1):
    """Return a small run with everything in it, after one step."""
    torch.manual_seed(seed)
    model = torch.nn.Sequential(
        torch.nn.Linear(9, 7), torch.nn.BatchNorm1d(7), torch.nn.Linear(7, 2, dtype=torch.bfloat16)
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    extra = {"note": "text", "table": torch.arange(600.0), 5: (1, float("nan"))}
    return {"model": model, "optimizer": optimizer, "extra": extra}


def sample(path, mode="shared", size=2):
    """Save a small run; return the path of the checkpoint."""
    run = parts()
    return together(size, lambda comm: Checkpoints(path, mode=mode, comm=comm).save(3, **run))[0]


def content(path, lister):
    """Return all that a reader gets out of a checkpoint; raises what a reader raises."""
    index = opening.open_index(path, lister)
    verify_blocks(index)
    read = {}
    with Reader(index) as reader:
        for name, stored in index.datasets.items():
            buffer = bytearray(stored.nbytes)
            reader.read(stored, buffer)
            read[name] = (stored.dtype, stored.shape, stored.row_nbytes, bytes(buffer))
    return index.step, index.world_size, index.format_version, read


def flips(whole, bits, lister):
    """Flip each (file, byte, bit) of checkpoint `whole` alone; return (detected, harmless, missed).

    Harmless: every dataset, its type and shape, and the step are read as before.
    """
    expected = content(whole, lister)
    detected, harmless, missed = 0, 0, []
    for path, at, bit in bits:
        with open(path, "r+b", buffering=0) as file:
            byte = os.pread(file.fileno(), 1, at)
            os.pwrite(file.fileno(), bytes([byte[0] ^ 1 << bit]), at)
            try:
                if content(whole, lister) == expected:
                    harmless += 1
                else:
                    missed.append((path, at, bit))
            except errors.Damaged, errors.Mismatch:
                detected += 1
            os.pwrite(file.fileno(), byte, at)
    assert content(whole, lister) == expected
    return detected, harmless, missed


def parts_of(whole):
    """Return the files of a checkpoint."""
    if os.path.isfile(whole):
        return [whole]
    return [os.path.join(whole, name) for name in sorted(os.listdir(whole))]


def reseal(path, listed=hdf5.index):
    """Give the shared file at `path` the checksums that it should have, as a forger would."""
    listing = listed(path)
    with open(path, "r+b") as file:
        data = file.read()
        sums = array("I", bytes(4 * listing["sums"][1]))
        for row, (_, _, _, _, offset) in zip(listing["tensors"], listing["pieces"], strict=True):
            _, _, _, nbytes, row_nbytes, first = row
            block = listing["block_bytes"]
            for start in range(0, nbytes, row_nbytes or 1):
                for at in range(start, start + row_nbytes, block):
                    number = layout.block_of(first, row_nbytes, at, block)
                    end = min(at + block, start + row_nbytes)
                    sums[number] = zlib.crc32(data[offset + at : offset + end])
        seal = 0
        for offset, nbytes in listing["sealed"]:
            seal = zlib.crc32(data[offset : offset + nbytes], seal)
        seal = zlib.crc32(sums.tobytes(), seal)
        file.seek(listing["sums"][0])
        file.write(sums.tobytes())
        file.seek(listing["seal"])
        file.write(seal.to_bytes(4, "little"))
