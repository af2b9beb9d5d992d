"""The trace: what this rank did, and when. It records; `mpitrain trace` and `report` make sense.

    trace.start("runs/a/trace", rank=comm.rank, size=comm.size)      by mpitrain.init, if asked to
    with trace.span("data"):
        batch = next(batches)
    if trace.on:                                                      where every 0.1 us counts
        trace.add("wait", begun, trace.now(), "program", what="bucket 3")

rank-N.json is Chrome's trace format: an array, one event a line, times in microseconds of this
rank's own clock. What is recorded waits in memory until `flush`, which the watch thread calls every
second and which leaves a whole, valid JSON file, closing bracket and all: it is overwritten by what
comes next. So a run that dies loses a second of its trace, and nothing else.

Bounded: of the first KEPT steps all are recorded, then of every ten times as many one in ten times
fewer; at `limit` bytes it ends, and says so in the file. Saves are too rare for a sample, so all
are recorded. Off, it costs the test of `on`.
"""

import atexit
import contextlib
import functools
import json
import os
import socket
import threading
import time
from collections import deque

KEPT = 300          # steps recorded one by one, before the first are left out
GOLDEN = (5 ** 0.5 - 1) / 2  # the fractions of its multiples are spread evenly, without a period
LIMIT = 64 << 20    # bytes of a file
WAITING = 20_000    # events in memory at most, should nobody flush
END = b"\n]\n"      # what every flush leaves at the end, and the next one overwrites

on = False          # whether what happens now is recorded: test it before working out what to add
stops_at_exit = True  # an exit handler can clear it, but cannot unregister another handler
now = time.monotonic

_file = None        # the Recorder, while there is one
_nothing = contextlib.nullcontext()


def start(directory, rank, size, limit=LIMIT):
    """Begin the file of this rank in `directory`; an older one becomes rank-N.before.json. Local.

    Raises OSError if it cannot be written.
    """
    global on, stops_at_exit, _file
    stop()
    if rank == 0:  # what an earlier run with more ranks has left is no part of this one
        for name in os.listdir(directory) if os.path.isdir(directory) else ():
            number = name.removeprefix("rank-").removesuffix(".json")
            if number.isdigit() and int(number) >= size:
                _put_aside(os.path.join(directory, name))
    _file = Recorder(os.path.join(directory, f"rank-{rank}.json"), rank, size, limit)
    on = stops_at_exit = True
    atexit.register(_at_exit)


def _at_exit():
    if stops_at_exit:
        stop()


def stop():
    """Write what is left and close the file; a second call does nothing. Local."""
    global on, _file
    on = False
    recorder, _file = _file, None
    if recorder is not None:
        recorder.close()
        atexit.unregister(_at_exit)


def forget():
    """Stop recording without writing: in a forked child, whose parent goes on with the file."""
    global on, _file
    on, _file = False, None


def started():
    """Say whether a trace is being kept, also in a step of which nothing is recorded."""
    return _file is not None


def flush():
    """Write what has been recorded so far; any thread may. Local."""
    recorder = _file
    if recorder is not None:
        recorder.flush()


def counted():
    """Say whether the program or its optimizer calls `step`, so that hooks need not infer steps."""
    return _file is not None and _file.counted


def step(number, inferred=False):
    """Say that step `number` has ended: the next is recorded or left out, alike on all ranks."""
    global on
    recorder = _file
    if recorder is not None:
        moment = now()
        recorder.counted |= not inferred
        if on:
            recorder.put(("X", "steps", "step", recorder.begun, moment, {"step": number}))
        on = kept(number + 1) and not recorder.full
        recorder.begun = moment


def kept(number):
    """Say whether step `number` is recorded: all of the first, ever fewer later. Pure.

    A fixed stride would always or never meet what a program does periodically, such as the end of a
    round of local steps.
    """
    every = 1
    while number > KEPT * every:
        every *= 10
    return number * GOLDEN % 1 < 1 / every


def span(name, **about):
    """Return a context manager that records its block as `name` while a trace is on. Local.

    `mpitrain report` shows the time in spans named "data" and "checkpoint". A "checkpoint" is
    recorded in every step, and any other span in the traced steps.

    Args:
        name: The label in the timeline.
        **about: Values that the timeline shows with the span.
    """
    is_recorded = on or (name == "checkpoint" and _file is not None)
    return _Span(name, about) if is_recorded else _nothing


def in_background():
    """Say whether this is one of mpitrain's own threads, whose waits do not delay the program."""
    return threading.current_thread().name.startswith("mpitrain")


def spanned(name):
    """Return a decorator that records each call of a function as a span."""
    def decorate(function):
        @functools.wraps(function)
        def recorded(*args, **kwargs):
            with span(name):
                return function(*args, **kwargs)
        return recorded
    return decorate


def add(name, begin, end, track="program", **about):
    """Record a span from `begin` to `end`, in seconds of `now`, on a track of this rank."""
    if _file is not None:
        _file.put(("X", track, name, begin, end, about))


def pending(name, begin, end, track, number, **about):
    """Record a span that others of its track overlap: waiting in a queue. number: tells them apart.
    """
    if _file is not None:
        _file.put(("b", track, name, begin, end, {"id": number, **about}))


def count(name, value):
    """Record that the counter `name` stands at `value`, a number."""
    if on and _file is not None:
        _file.put(("C", "program", name, now(), None, {"value": value}))


def note(name, **about):
    """Record a fact about the whole run, whatever the step: where its clock stands, say."""
    if _file is not None:
        _file.put(("i", "program", name, now(), None, about))


class _Span:
    """What `span` returns while the trace is on."""

    __slots__ = ("_about", "_begin", "_name")

    def __init__(self, name, about):
        self._name, self._about = name, about

    def __enter__(self):
        self._begin = now()

    def __exit__(self, *exception):
        add(self._name, self._begin, now(), **self._about)


def _put_aside(path):
    """Keep what led to a run that goes on, as rank-N.before.json."""
    with contextlib.suppress(FileNotFoundError):
        os.replace(path, path.removesuffix(".json") + ".before.json")


class Recorder:
    """The file of one rank, and what is on its way there."""

    def __init__(self, path, rank, size, limit):
        os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
        _put_aside(path)
        self.full = False        # the limit is reached: nothing more is written
        self.begun = now()       # when the step under way began
        self.counted = False     # see `counted`
        self._limit = limit
        self._rank = rank
        self._events = deque(maxlen=WAITING)
        self._tracks = {}        # name: number
        self._lock = threading.Lock()
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
        self._end = 0            # where END lies
        self._write([_line("M", rank, 0, "process_name",
                           args={"name": f"rank {rank} on {socket.gethostname()}"}),
                     _line("M", rank, 0, "process_sort_index", args={"sort_index": rank}),
                     _line("M", rank, 0, "run", args={
                         "rank": rank, "size": size, "host": socket.gethostname(),
                         "pid": os.getpid(), "time": time.time(), "at": now() * 1e6,
                         "all_saves": True})])

    def put(self, event):
        """Keep (phase, track, name, begin, end, about) until the next flush; any thread."""
        if not self.full:
            self._events.append(event)

    def flush(self):
        """Write what is kept."""
        with self._lock:
            if self._fd is None or not self._events:
                return
            lines = []
            while self._events:
                lines.extend(self._lines(*self._events.popleft()))
            if self._end + sum(map(len, lines)) > self._limit:
                self.full = True
                lines = [_line("i", self._rank, 0, "full", now(), args={"limit": self._limit})]
            self._write(lines)

    def close(self):
        """Write what is left, and close the file."""
        self.flush()
        with self._lock:
            fd, self._fd = self._fd, None
            os.close(fd)

    def _lines(self, phase, track, name, begin, end, about):
        """Yield the lines of one event, before them that of its track if that is new."""
        number = self._tracks.get(track)
        if number is None:
            number = self._tracks[track] = len(self._tracks)
            yield _line("M", self._rank, number, "thread_name", args={"name": track})
            yield _line("M", self._rank, number, "thread_sort_index", args={"sort_index": number})
        if phase == "b":
            told = {"cat": track, "id": f"{self._rank}.{number}.{about.pop('id')}"}
            yield _line("b", self._rank, number, name, begin, args=about, **told)
            yield _line("e", self._rank, number, name, end, **told)
        elif phase == "X":
            yield _line("X", self._rank, number, name, begin,
                        dur=round((end - begin) * 1e6, 3), args=about)
        else:
            yield _line(phase, self._rank, number, name, begin, args=about)

    def _write(self, lines):
        """Put `lines` in the place of the closing bracket, and a new one behind them."""
        text = ",\n".join(lines).encode()
        text = (b",\n" if self._end else b"[\n") + text + END
        os.pwrite(self._fd, text, self._end)
        self._end += len(text) - len(END)


def _line(phase, rank, track, name, begin=None, **more):
    event = {"ph": phase, "pid": rank, "tid": track, "name": name}
    if begin is not None:
        event["ts"] = round(begin * 1e6, 3)
    if phase == "i":
        event["s"] = "p"
    return json.dumps({**event, **more}, separators=(",", ":"), default=str)
