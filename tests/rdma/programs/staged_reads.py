"""Print the bytes that this node reads from the NFS server, with and without staging.

One process per node imports torch, which takes a minute here, and forks the node's ranks.
"""

import itertools
import json
import multiprocessing
import os
import pickle
import time
import warnings
from pathlib import Path
from types import SimpleNamespace

import h5py
import numpy

import mpitrain as mt
from mpitrain.data.hdf5 import HDF5Dataset

ROWS, WIDTH, RANKS, EPOCHS = 256, 64 << 10, 3, 5
NODE = int(os.uname().nodename[-1]) - 1
FORK = multiprocessing.get_context("fork")


def write(path, first=0, rows=ROWS):
    with h5py.File(path, "w", locking=False) as file:
        values = (first + numpy.arange(rows)).astype(numpy.uint8)
        file["x"] = numpy.broadcast_to(values[:, None], (rows, WIDTH))


def meet(name):
    """Wait for the other node, without touching NFS."""
    Path(f"/out/staging-{name}-{NODE}").touch()
    while not os.path.exists(f"/out/staging-{name}-{1 - NODE}"):
        time.sleep(0.05)


class Nodes:
    """A Communicator of one rank per node, through files. Rank 0 checks a dataset's only file."""

    rank, size, calls = NODE, 2, 0

    def all_gather_object(self, value):
        self.calls += 1
        Path(f"/out/staging-value-{self.calls}-{NODE}").write_bytes(pickle.dumps(value))
        meet(f"gathered-{self.calls}")
        paths = [Path(f"/out/staging-value-{self.calls}-{node}") for node in range(2)]
        return [pickle.loads(path.read_bytes()) for path in paths]


def server_bytes(mount):
    """Return the NFS client's count of bytes received in READ replies."""
    section = Path("/proc/self/mountstats").read_text().partition(f" mounted on {mount} ")[2]
    return int(section.partition("bytes:")[2].split()[4])


def drop_cache(path):
    with open(path, "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def train(path, stage, local_rank, barrier):
    dataset = HDF5Dataset(path, "x", stage=stage)
    comm = SimpleNamespace(rank=NODE * RANKS + local_rank, size=2 * RANKS)
    sampler = mt.Sampler(ROWS, 7, comm=comm)
    for _ in sampler.epochs(EPOCHS):
        for _, batch in sampler.batches(sampler):
            for index, row in zip(batch, dataset.__getitems__(batch), strict=True):
                assert row.numpy().tobytes() == bytes([index]) * WIDTH
        if barrier.wait(200) == 0:
            drop_cache(path)
        barrier.wait(200)


def measure(mount, stage):
    path, barrier = f"{mount}/staging/data.h5", FORK.Barrier(RANKS)
    drop_cache(path)
    before = server_bytes(mount)
    ranks = [FORK.Process(target=train, args=(path, stage, rank, barrier)) for rank in range(RANKS)]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join()
        assert rank.exitcode == 0
    return server_bytes(mount) - before


def first_value(path, stage="/tmp/changes", comm=None):
    dataset = HDF5Dataset(path, "x", stage=stage, comm=comm)
    value = int(dataset[0][0])
    dataset.close()
    return value


def change(how, first):
    """Change the file on the server's own disk, unknown to the clients' caches."""
    path = Path("/export/staging/live/small.h5")
    if how == "in place":
        with h5py.File(path, "r+", locking=False) as file:
            file["x"][0] = first
        return
    moved = path if how == "file" else path.parent
    moved.rename(moved.with_name(f"old-{first}"))  # its file handle stays valid
    path.parent.mkdir(exist_ok=True)
    write(path, first, 2)


def check_changes():
    changes = itertools.product([None, Nodes()], ["in place", "file", "directory"])
    for first, (comm, how) in enumerate([(None, "nothing"), *changes]):
        if NODE == 0 and first:
            change(how, first)
        meet(f"changed-{first}")
        for mount in ("/nfs3", "/nfs4"):
            assert first_value(f"{mount}/staging/live/small.h5", comm=comm) == first, (mount, how)
        meet(f"read-{first}")
    assert len(list(Path("/tmp/changes").glob("*/*/*"))) == 2
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        assert first_value("/nfs4/staging/live/small.h5", "/nfs3/staging/copies") == first
    assert ["is on nfs" in str(one.message) for one in said] == [True]


warnings.simplefilter("error", UserWarning)
if NODE == 0:
    os.makedirs("/export/staging/live")
    write("/export/staging/data.h5")
    write("/export/staging/live/small.h5", rows=2)
meet("written")
for mount in ("/nfs3", "/nfs4"):
    runs = {"plain": None, "staged": "/tmp/local", "again": "/tmp/local"}
    counts = {name: measure(mount, stage) for name, stage in runs.items()}
    nbytes = os.path.getsize(f"{mount}/staging/data.h5")
    print(json.dumps({"node": NODE, "mount": mount, "file": nbytes, **counts}), flush=True)
check_changes()
print("every change seen", flush=True)
