"""What a run says while it goes: rank 0's progress line, and metrics.jsonl. Not a log of ranks.

    progress = Progress(total=600, path="runs/a/metrics.jsonl", rank=comm.rank)
    progress.line(step, loss, count=tokens, exposed=opt.exposed_seconds)
    progress.say("step 200: held out 2.31 bits per byte")
    progress.record("validation", step=200, bits_per_byte=2.31)

On a terminal the line is rewritten in place; elsewhere, in a log, a new one is printed when
`interval` seconds have passed since the last. metrics.jsonl gets every line of either, one JSON
object a line. On other ranks than 0 every call does nothing, so a program needs no `if`.
A program without such a line writes metrics.jsonl by `mpitrain.record(directory, step, loss=...)`.
Standard library only; local: nothing here communicates.
"""

import contextlib
import errno
import functools
import json
import math
import os
import shutil
import sys
import time

from mpitrain.errors import UsageError
from mpitrain.runtime import attempts, launch
from mpitrain.utils import filesystem
from mpitrain.utils.traffic import Traffic

__all__ = ["Progress", "duration", "metric", "record"]

CLEAR = "\r\x1b[K"  # go to the beginning of the line and empty it
_mended = set()     # the files in which this process has looked for a torn line


def record(directory, step, **values):
    """Append metrics to metrics.jsonl, for `mpitrain report`. Local: only rank 0 writes.

    Args:
        directory: The run's directory. Created if missing; `UsageError` if it is not writable.
        step: The number of completed steps.
        **values: Numbers or one-element tensors, such as `loss=loss`; also `optimizer.traffic`.
    """
    if launch.identity().rank == 0:
        with Progress(0, os.path.join(directory, "metrics.jsonl"), live=False) as progress:
            progress.record("step", step=step, **values, first_record_time=_first_record_time())


@functools.cache
def _first_record_time():
    """Return when this process first recorded, by which `mpitrain report` finds the restarts."""
    return round(time.time(), 3)


class Progress:
    """Print a progress line to `stream` and append metrics to the file `path`. A context manager.

    Only `rank` 0 writes. The run goes from step `first` to `total`, and `unit` names what the rate
    counts. With `live` (default: on a terminal) the line is updated in place; otherwise a new one
    is printed every `interval` seconds. Raises `UsageError` if `path` is not writable.
    """

    def __init__(self, total, path=None, *, rank=0, first=0, unit="tokens", interval=5.0,
                 live=None, stream=None, clock=time.perf_counter):
        self.total = total
        self.first = first
        self.unit = unit
        self.interval = interval
        self._stream = sys.stdout if stream is None else stream
        if live is None:
            live = launch.on_terminal() if stream is None else stream.isatty()
        self._live = live
        self._silent = rank != 0
        self._clock = clock
        self._began = self._shown = clock()
        self._last = (first, 0, 0.0, self._began)     # step, count, exposed seconds, time
        self._pending = False                         # a live line stands without its newline
        writes = not (self._silent or path is None or launch.is_measuring())
        self._path, self._file = path, _append(path) if writes else None

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.close()

    def line(self, step, loss, count, exposed, **more):
        """Show and record the progress at `step`, with the `loss` since the last call.

        `count` is the units that all ranks have processed, and `exposed` is `optimizer.waited`,
        both since the start of the run. Values in `more` go only to the file.
        """
        if self._silent:
            return
        now = self._clock()
        steps, seconds = step - self._last[0], max(now - self._last[3], 1e-9)
        rate = (count - self._last[1]) / seconds
        waited = exposed - self._last[2]
        eta = (now - self._began) / max(step - self.first, 1) * (self.total - step)
        self._last = (step, count, exposed, now)
        self.record("step", step=step, loss=loss, seconds_per_step=seconds / max(steps, 1),
                    exposed_per_step=waited / max(steps, 1), **{f"{self.unit}_per_second": rate},
                    **more)
        self.show(f"step {step:{len(str(self.total))}}/{self.total}  loss {loss:.3f}  "
                  f"{metric(rate)} {self.unit}/s  exposed {1e3 * waited / max(steps, 1):.1f} "
                  f"ms ({waited / seconds:.0%})  eta {duration(eta)}", always=step == self.total)

    def show(self, text, always=False):
        """Make `text` the progress line. Unless `always`, a log gets one every `interval`."""
        now = self._clock()
        if not self._silent and (self._live or always or now - self._shown >= self.interval):
            self._shown = now
            self._show(text)

    def end_line(self):
        """Leave the live line standing, so that the program can print below it."""
        if self._pending:
            print(file=self._stream, flush=True)
            self._pending = False

    def say(self, text):
        """Print `text` as a permanent line."""
        if not self._silent:
            print(CLEAR * self._pending + text, file=self._stream, flush=True)
            self._pending = False

    def record(self, kind, **values):
        """Append a JSON object with `kind`, the time and `values` to the file."""
        if self._file is not None:
            finite = {name: _plain(value) for name, value in values.items()}
            row = {"kind": kind, "time": round(time.time(), 3), **finite}
            if attempts.own is not None:  # a rank of an earlier attempt may wake up and write
                row.setdefault("launch", attempts.own.id[:8])
            with _naming(self._path):
                self._file.write(json.dumps(row) + "\n")

    @property
    def seconds(self):
        """Seconds since the run was started or resumed."""
        return self._clock() - self._began

    def close(self):
        """End the live line and close the file. Later calls do nothing."""
        self.end_line()
        if self._file is not None:
            file, self._file = self._file, None
            with _naming(self._path):
                file.close()

    def _show(self, text):
        if not self._live:
            print(text, file=self._stream, flush=True)
            return
        width = shutil.get_terminal_size((0, 0)).columns - 1  # a longer line would wrap and pile up
        text = text[:width] if width > 0 else text            # unknown here: the launcher cuts it
        print(CLEAR + text, end="", file=self._stream, flush=True)
        self._pending = True


def _plain(value):
    """Return a number, a tensor of one, or a tuple with names as JSON has it."""
    if isinstance(value, Traffic):
        return {name: _plain(each) for name, each in value.as_dict().items()}
    if hasattr(value, "_asdict"):
        return {name: _plain(each) for name, each in value._asdict().items()}
    value = getattr(value, "item", lambda: value)()
    return None if isinstance(value, float) and not math.isfinite(value) else value


def metric(number):
    """Return `number` with three digits and k, M or G: 24100 is 24.1k."""
    for scale, letter in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if number >= 0.9995 * scale:
            return f"{number / scale:.3g}{letter}"
    return f"{number:.3g}"


def duration(seconds):
    """Return seconds as h:mm:ss, without hours if there are none: 75 is 1:15."""
    minutes, rest = divmod(max(round(seconds), 0), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


@contextlib.contextmanager
def _naming(path):
    """Turn an OSError into a UsageError that names `path`."""
    try:
        yield
    except OSError as error:
        _mended.discard(path)  # a line may be torn
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
        remedy = "free some space, or " * is_full + "choose a directory that can be written"
        raise UsageError(f"cannot write {path!r} ({error.strerror}); {remedy}") from None


def _append(path):
    """Open `path` for appending lines, its folder made if need be."""
    with _naming(path):
        os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
        # The user's own link or FIFO is meant, and so is /dev/stdout; another user's is not.
        own = os.path.lexists(path) and os.lstat(path).st_uid in (0, os.geteuid())
        file = open(path, "a", buffering=1, encoding="utf-8",  # noqa: SIM115
                    opener=None if own else filesystem.open_regular)
    if path not in _mended:  # `record` opens the file in every step
        _mended.add(path)
        _end_torn_line(path, file)
    return file


def _end_torn_line(path, file):
    """End the line in which an earlier process was killed, or it would spoil the next record."""
    with contextlib.suppress(OSError):
        if size := os.fstat(file.fileno()).st_size:  # 0 for a FIFO or a terminal
            with open(filesystem.open_regular(os.path.realpath(path), os.O_RDONLY), "rb") as reader:
                if os.pread(reader.fileno(), 1, size - 1) != b"\n":
                    file.write("\n")
