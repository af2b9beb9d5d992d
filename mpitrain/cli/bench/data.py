"""`mpitrain bench data`: HDF5Dataset against a per-item h5py Dataset, on compressed images."""

from __future__ import annotations

import argparse
import datetime
import math
import os
import platform
import shutil
import tempfile
import time
from collections.abc import Iterator
from itertools import islice
from statistics import median
from typing import Any

import h5py
import numpy
import torch
from torch.utils.data import DataLoader, Dataset

from mpitrain.cli.bench.memory import RESET_PEAK, PeakMeter
from mpitrain.cli.common.args import (
    Parser,
    add_options,
    check_at_least,
    check_writable_folder,
    split_commas,
)
from mpitrain.cli.common.format import format_table
from mpitrain.cli.common.statistics import ratios
from mpitrain.comm.alone import Alone
from mpitrain.data import Sampler
from mpitrain.data.hdf5 import HDF5Dataset
from mpitrain.errors import Error, UsageError

KEYS = ["images", "labels"]
SECONDS = 0.3  # the least that one measurement should take
DISTINCT = 256  # images that are compressed; the rest of a file repeats their chunks
MEMORY_SCALES = 1, 10
DESCRIPTION = """Write gzip-compressed RGB images to an HDF5 file, and measure the samples per
second of a DataLoader on one rank. The baseline is a Dataset that keeps the file open and reads one
sample per call, fully shuffled. Contenders take turns, with the same workers; the file is in the
page cache. Then measure the peak memory of an epoch at 1 and 10 times the file size."""
OPTIONS = {
    "--chunks LIST": "images per chunk, or auto for h5py's choice; one file each, and the first "
    "for the memory",
    "--samples N": "images in a file",
    "--side N": "side of an image, in pixels",
    "--batch-size N": "images in a batch",
    "--samples-per-chunk N": "the argument of Sampler",
    "--workers N": "the DataLoader's workers",
    "--rounds N": "repetitions",
    "--directory PATH": "where to keep the files, 1.2 GB (default: the temporary folder)",
}


def check(argv: list[str]) -> argparse.Namespace:
    parser = Parser(prog="mpitrain bench data", description=DESCRIPTION)
    sizes = {"samples": 8192, "side": 64, "batch_size": 16, "samples_per_chunk": 8, "rounds": 5}
    folder = tempfile.gettempdir()
    add_options(parser, OPTIONS, chunks="64,auto,1", workers=2, directory=folder, **sizes)
    args = parser.parse(argv[1:])
    check_at_least(args, **dict.fromkeys(sizes, 1))
    check_at_least(args, workers=0, samples=args.batch_size)
    args.chunks = split_commas(args.chunks) or [""]
    for word in args.chunks:
        if word != "auto" and not (word.isdecimal() and 1 <= int(word) <= args.samples):
            raise UsageError(f"--chunks {word!r}: give auto, or a number from 1 to {args.samples}")
    check_writable_folder("--directory", args.directory)
    if not RESET_PEAK.exists():
        raise UsageError(f"there is no {RESET_PEAK}: this benchmark needs Linux")
    return args


def main(argv: list[str]) -> int:
    args = check(argv)
    torch.set_num_threads(1)
    print(
        f"{datetime.date.today()}: mpitrain bench {' '.join(argv)}\non {platform.node()}, "
        f"{os.cpu_count()} CPUs, load {os.getloadavg()[0]:.1f}, h5py {h5py.__version__}, HDF5 "
        f"{h5py.version.hdf5_version}; {args.workers} workers, batches of {args.batch_size}"
    )
    with tempfile.TemporaryDirectory(prefix="bench-data-", dir=args.directory) as folder:
        for number, chunks in enumerate(args.chunks):
            path = os.path.join(folder, f"speed-{number}.h5")
            images = write_file(path, args.samples, args.side, chunks)
            print(f"\n{describe_file(path)}", flush=True)
            print(format_speeds(measure_speeds(path, images, args)), flush=True)
        print("\npeak memory of one epoch without workers, above the imports")
        for scale in MEMORY_SCALES:
            path = os.path.join(folder, f"memory-{scale}.h5")
            write_file(path, scale * args.samples, args.side, args.chunks[0])
            peak = measure_memory(path, args.batch_size)
            print(f"{peak:6.1f} MB for a file of {os.path.getsize(path) / 1e6:.0f} MB", flush=True)
    return 0


def make_images(count: int, side: int) -> Any:
    """Return uint8 images like photographs: smooth, with correlated channels and some clipping."""
    generator = numpy.random.default_rng(0)
    frequency = numpy.hypot(numpy.fft.fftfreq(side)[:, None], numpy.fft.rfftfreq(side))
    images = numpy.empty((count, side, side, 3), numpy.uint8)
    for image in images:
        noise = numpy.fft.rfft2(generator.standard_normal((4, side, side)))
        fields = numpy.fft.irfft2(noise / numpy.maximum(frequency, 1 / side) ** 2, (side, side))
        colors = (fields[:1] + 0.2 * fields[1:]).transpose(1, 2, 0)
        brightness, contrast = generator.uniform(40, 230), generator.uniform(10, 70)
        image[:] = (brightness + contrast * colors / colors.std()).clip(0, 255)
    return images


def write_file(path: str, samples: int, side: int, chunks: str) -> Any:
    """Write a file whose sample i has the label i and the image `result[i % len(result)]`."""
    shape = True if chunks == "auto" else (int(chunks), side, side, 3)
    with h5py.File(path, "w") as file:
        file["labels"] = numpy.arange(samples)
        stored = file.create_dataset(
            "images", (samples, side, side, 3), "u1", chunks=shape, compression="gzip"
        )
        period = min(samples, math.ceil(DISTINCT / stored.chunks[0]) * stored.chunks[0])
        stored[:period] = images = make_images(period, side)
        file.flush()
        for slices in stored.iter_chunks():
            row, *rest = (int(part.start) for part in slices)
            if row >= period:
                mask, data = stored.id.read_direct_chunk((row % period, *rest))
                stored.id.write_direct_chunk((row, *rest), data, mask)
    return images


def describe_file(path: str) -> str:
    with h5py.File(path) as file:
        images = file["images"]
        return (
            f"images {images.shape} in chunks of {images.chunks}: {images.nbytes / 1e6:.0f} MB, "
            f"{os.path.getsize(path) / 1e6:.0f} MB with gzip"
        )


class PerItem(Dataset[Any]):
    """The usual h5py Dataset: each worker keeps the arrays open, with h5py's chunk cache."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.arrays: list[h5py.Dataset] = []

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        if not self.arrays:
            file = h5py.File(self.path)
            self.arrays = [file[key] for key in KEYS]
        images, labels = self.arrays
        return torch.from_numpy(images[int(index)]), int(labels[int(index)])


class NextBatches:
    """A batch sampler whose every loop yields the next `count` batches of a Sampler."""

    def __init__(self, sampler: Sampler, count: int) -> None:
        self.count = count
        self._batches = (batch for _ in sampler.epochs() for _, batch in sampler.batches(sampler))

    def __iter__(self) -> Iterator[list[int]]:
        return islice(self._batches, self.count)


def warm_loader(dataset: Dataset[Any], sampler: Sampler, workers: int, images: Any) -> Any:
    """Return a DataLoader that has read the right samples, and whose loop takes SECONDS or more."""
    step = max(1, workers)  # so that all workers get the same number of batches
    batches = NextBatches(sampler, step)
    loader = DataLoader(
        dataset, batch_sampler=batches, num_workers=workers, persistent_workers=workers > 0
    )
    for found, labels in loader:
        if not numpy.array_equal(found.numpy(), images[labels.numpy() % len(images)]):
            raise Error(f"wrong images were read for the samples {labels.tolist()}")
    while (seconds := time_loop(loader)[1]) < SECONDS:
        batches.count = step * math.ceil(batches.count / step * 1.2 * SECONDS / seconds)
    return loader


def time_loop(loader: DataLoader[Any]) -> tuple[int, float]:
    """Return the samples and the seconds of one loop."""
    start = time.perf_counter()
    samples = sum(len(labels) for _, labels in loader)
    return samples, time.perf_counter() - start


def measure_speeds(path: str, images: Any, args: argparse.Namespace) -> dict[str, list[float]]:
    """Return the samples per second of each contender in each round; the baseline is first."""
    ours = HDF5Dataset(path, KEYS)
    orders: dict[str, dict[str, Any]] = {"full shuffle": {}}
    if ours.chunks[0][1] > 1:  # or the two orders are the same
        orders["chunk shuffle"] = {
            "chunks": ours.chunks,
            "samples_per_chunk": args.samples_per_chunk,
        }
    # Without workers, all readers of one file would share the chunk cache of the first.
    copy = shutil.copyfile(path, f"{path}.copy")
    loaders = {}
    for order, options in orders.items():
        for name, dataset in (("per-item h5py", PerItem(copy)), ("HDF5Dataset", ours)):
            sampler = Sampler(len(ours), args.batch_size, comm=Alone(), **options)
            loaders[f"{name}, {order}"] = warm_loader(dataset, sampler, args.workers, images)
    speeds: dict[str, list[float]] = {name: [] for name in loaders}
    for _ in range(args.rounds):
        for name, loader in loaders.items():
            samples, seconds = time_loop(loader)
            speeds[name].append(samples / seconds)
    os.remove(copy)
    return speeds


def format_speeds(speeds: dict[str, list[float]]) -> str:
    baseline = next(iter(speeds.values()))
    rows = [["", "samples/s", "ratio", "range of rounds"]]
    for name, values in speeds.items():
        gains = ratios(values, baseline)
        spread = "" if values is baseline else f"{min(gains):.2f} to {max(gains):.2f}"
        rows.append([name, f"{median(values):.0f}", f"{median(gains):.2f}", spread])
    return format_table(rows)


def measure_memory(path: str, batch_size: int) -> float:
    """Return the MB by which this process grows while it opens the file and reads an epoch."""
    meter = PeakMeter(Alone(), 10**6)
    dataset = HDF5Dataset(path, KEYS)
    # Whole chunks in turn, so that an epoch of the large file takes seconds.
    options = {"chunks": dataset.chunks, "samples_per_chunk": len(dataset)}
    sampler = Sampler(len(dataset), batch_size, comm=Alone(), **options)
    for _ in sampler.epochs(1):
        for _ in sampler.batches(DataLoader(dataset, batch_sampler=sampler)):
            pass
    return meter.read()
