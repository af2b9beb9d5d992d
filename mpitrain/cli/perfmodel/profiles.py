"""Profiles: how long each layer of a model computes and how many bytes of gradient it has.

A CSV file: `#` lines say where it comes from, then the columns name, nbytes, forward, backward; a
row for each parameter, or layer, from the input to the output, in seconds. A row of 0 bytes only
takes time. `profiles/` holds some; of others give the path. Spreadsheets' habits: see `csv_reader`.
"""

import csv
import re
from pathlib import Path
from typing import NamedTuple

from mpitrain import config
from mpitrain.cli.perfmodel import csv_reader
from mpitrain.errors import UsageError
from mpitrain.utils import textfile

FOLDER = Path(__file__).parent / "profiles"
COLUMNS = ("name", "nbytes", "forward", "backward")
THOUSANDS = re.compile(r"\d+[.,]\d{3}")
MAX_NBYTES = 1 << 40  # of all layers; a simulation takes time and memory in proportion
MAX_SECONDS = 86400  # of one layer


class Layer(NamedTuple):
    """One row: seconds of forward, and of backward until its gradient is ready."""

    name: str
    nbytes: int
    forward: float
    backward: float


class Profile(NamedTuple):
    """A model: its Layers from the input to the output, and where the numbers are from."""

    name: str
    about: str
    layers: tuple

    @property
    def forward(self):
        """Seconds of the whole forward."""
        return sum(layer.forward for layer in self.layers)

    @property
    def backward(self):
        """Seconds of the whole backward."""
        return sum(layer.backward for layer in self.layers)

    @property
    def nbytes(self):
        """Bytes of all gradients."""
        return sum(layer.nbytes for layer in self.layers)

    @property
    def on_gpu(self):
        """Whether the comments say that a GPU computed. A trace does not record its device."""
        return re.search(r"\bGPU\b", self.about) is not None

    def stretched(self, forward, backward):
        """Return the same model whose forward and backward take so many times as long."""
        return self._replace(
            layers=tuple(
                layer._replace(forward=layer.forward * forward, backward=layer.backward * backward)
                for layer in self.layers
            )
        )

    def gradients(self):
        """Return (ready, nbytes, forward) of the gradients, the first one ready first.

        ready: since backward began. forward: of the next pass, from this gradient's layer to that
        of the gradient before it in this order.
        """
        ready, nbytes, forward = [], [], []
        now = since = 0.0
        for layer in reversed(self.layers):
            now += layer.backward
            since += layer.forward
            if layer.nbytes:
                ready.append(now)
                nbytes.append(layer.nbytes)
                forward.append(since)
                since = 0.0
        return ready, nbytes, forward


def names():
    """Return the names of the profiles that come along."""
    return sorted(path.stem for path in FOLDER.glob("*.csv"))


def read(name):
    """Return the Profile of that name or in that file; raises UsageError naming the wrong line."""
    path = FOLDER / f"{name}.csv"
    if not path.is_file():
        path = Path(name)
        if not path.suffix and not path.is_file():
            config.check_choice("--profile", name, names())
    try:
        text = textfile.read(path, csv_reader.MAX_BYTES)
        return Profile(path.stem, csv_reader.comments(text), _layers(text))
    except OSError as error:
        raise UsageError(
            f"--profile={name!r}: {error.strerror}; give a file, or one of " + ", ".join(names())
        ) from None
    except csv.Error as error:
        raise UsageError(
            f"--profile={name!r}: {error}; check that it is a CSV file, and that "
            "its quotes are closed"
        ) from None
    except UsageError as error:
        raise UsageError(f"--profile={name!r}: {error}") from None


def _layers(text):
    """Return the Layers in the text of a file; raises UsageError naming the wrong line."""
    rows = list(csv_reader.rows(text, COLUMNS))
    numbers = csv_reader.numbers(rows, COLUMNS[1:])
    for row, (nbytes, *seconds) in zip(rows, numbers, strict=True):
        if not nbytes.is_integer() or THOUSANDS.fullmatch(row.cells["nbytes"]):
            raise UsageError(f"{row.where}: nbytes={row.cells['nbytes']!r}: give whole bytes, "
                             "without a thousands separator")
        if min(nbytes, *seconds) < 0:
            raise UsageError(f"{row.where}: {row.cells} has a number below 0")
        if max(seconds) > MAX_SECONDS:
            raise UsageError(
                f"{row.where}: {max(seconds):g} s is beyond the limit of "
                f"{MAX_SECONDS} s; give the times in seconds"
            )
    layers = tuple(
        Layer(row.cells.get("name", ""), int(nbytes), *seconds)
        for row, (nbytes, *seconds) in zip(rows, numbers, strict=True)
    )
    if not any(layer.nbytes for layer in layers):
        raise UsageError("no layer has a gradient")
    if (total := sum(float(layer.nbytes) for layer in layers)) > MAX_NBYTES:
        largest = max(range(len(layers)), key=lambda index: layers[index].nbytes)
        raise UsageError(
            f"the layers have {total:g} bytes, beyond the limit of "
            f"{MAX_NBYTES >> 30} GiB; check nbytes={rows[largest].cells['nbytes']!r} "
            f"in {rows[largest].where}"
        )
    return layers
